"""Runs the programs and the scenarios of a seed on several versions."""

from __future__ import annotations

from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.differential.comparison import Observations
from tests.differential.programs import PROGRAMS, SEED, generate
from tests.differential.runner import run_programs
from tests.differential.scenarios.families import generate_scenarios
from tests.differential.scenarios.runner import FIRST_RELEASE, run_scenarios
from tests.differential.versions import TREE
from tests.support.release import releases_since

VERSIONS_AT_ONCE = 2


def observe_corpus(
    versions: Sequence[str], directory: Path, seed: int = SEED, programs: int = PROGRAMS
) -> list[Observations]:
    """Return the observations of each version. `directory` keeps the logs and the journals."""
    sources = directory / "sources"
    drawn_programs = generate(seed, programs)
    drawn_scenarios = generate_scenarios(seed)

    def observe(position: int, version: str) -> Observations:
        place = directory / f"{position}-{version}"
        observations = run_programs(version, drawn_programs, place / "programs", sources)
        if version in (*releases_since(FIRST_RELEASE), TREE):
            return observations | run_scenarios(version, drawn_scenarios, place / "scenarios", sources)
        return observations

    with ThreadPoolExecutor(VERSIONS_AT_ONCE) as threads:
        return list(threads.map(observe, range(len(versions)), versions))
