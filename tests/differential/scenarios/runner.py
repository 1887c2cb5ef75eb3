"""Runs scenarios on the real broker, workers and client of one version."""

from __future__ import annotations

import json
from dataclasses import asdict
from pathlib import Path
from typing import Any

from lab.processes import TCP_ONLY, Process, ProcessFailed, broker_address
from tests.differential.scenarios.dimensions import Scenario
from tests.differential.scenarios.families import FAMILIES
from tests.differential.scenarios.site import Installation
from tests.differential.versions import build_node_sdk, python_of
from tests.support.brokers import start_broker
from tests.support.release import LAST_RELEASE
from tests.support.waiting import DEADLINE_S

FIRST_RELEASE = "0.4.0"
"""Earlier ones lack offloading and the SDK for Node."""
UPGRADES = {"upgrade from 0.4.0": "0.4.0", "upgrade from the last release": LAST_RELEASE}
"""The deploys that upgrade tq, each with the release of its first worker."""
CLIENT_S_MAX = 5 * DEADLINE_S


def run_scenarios(
    version: str, scenarios: list[Scenario], directory: Path, sources: Path
) -> dict[Scenario, Any]:
    """`directory` must be new. It keeps the logs and the journals, and `sources` keeps the releases."""
    python = python_of(version, sources)
    earlier_pythons = {deploy: python_of(release, sources) for deploy, release in UPGRADES.items()}
    node_sdk = build_node_sdk(version, directory / "sdk")
    with start_broker(directory, *TCP_ONLY, command=(*python, "-m", "tq.broker")) as broker:
        installation = Installation(broker_address(broker), python, earlier_pythons, str(node_sdk))
        plan = {
            "installation": installation,
            "scenarios": [(each.family, asdict(each)) for each in scenarios],
        }
        (directory / "plan.json").write_text(json.dumps(plan))
        command = (*python, "-m", "tests.differential.scenarios.client")
        with Process(command, log_path=directory / "client.log", directory=directory) as client:
            if client.wait(CLIENT_S_MAX):
                raise ProcessFailed(f"{client.log_path}:\n{client.log_tail()}")
    observed = json.loads((directory / "observations.json").read_text())
    return {each: FAMILIES[each.family].outcome(*observed[each.name]) for each in scenarios}
