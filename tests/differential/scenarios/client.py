"""Plays the scenarios of `plan.json` in the working directory, and writes `observations.json` there."""

from __future__ import annotations

import json
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from threading import Semaphore
from typing import Any

from lab.processes import stop_on_signals
from tests.differential.scenarios.dimensions import Scenario
from tests.differential.scenarios.families import FAMILIES
from tests.differential.scenarios.site import Installation, Site

STARTING_WORKERS_MAX = 2
"""Starting a worker is most of the work. Many at once would delay the scenarios that are running."""


def play(site: Site) -> dict[str, Any]:
    with closing(site):
        site.create()
        observations = FAMILIES[site.family].play(site, site.scenarios)
    return {each.name: observation for each, observation in zip(site.scenarios, observations, strict=True)}


def main(directory: Path) -> None:
    plan = json.loads((directory / "plan.json").read_text())
    installation = Installation(*plan["installation"])
    groups: dict[str, list[Scenario]] = defaultdict(list)
    for family, values in plan["scenarios"]:
        scenario = FAMILIES[family].scenario(**values)
        groups[scenario.group].append(scenario)
    starting = Semaphore(STARTING_WORKERS_MAX)
    sites = [Site(installation, directory / name, members, starting) for name, members in groups.items()]
    with stop_on_signals(), ThreadPoolExecutor(len(sites)) as threads, ExitStack() as stack:
        for site in sites:
            stack.callback(site.close)  # after a failure or a signal, this ends the other sites' waits
        parts = list(threads.map(play, sites))
    observations = {name: observation for part in parts for name, observation in part.items()}
    (directory / "observations.json").write_text(json.dumps(observations))


if __name__ == "__main__":
    main(Path.cwd())
