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

RUNS_AT_ONCE = 2
"""Each version has one run for the programs, and one for the scenarios, which mostly wait."""


def observe_corpus(
    versions: Sequence[str], directory: Path, seed: int = SEED, programs: int = PROGRAMS
) -> list[Observations]:
    """Return the observations of each version. `directory` keeps the logs and the journals."""
    sources = directory / "sources"
    drawn_programs = generate(seed, programs)
    drawn_scenarios = generate_scenarios(seed)

    def programs_of(version: str, place: Path) -> Observations:
        return run_programs(version, drawn_programs, place / "programs", sources)

    def scenarios_of(version: str, place: Path) -> Observations:
        if version not in (*releases_since(FIRST_RELEASE), TREE):
            return {}
        return run_scenarios(version, drawn_scenarios, place / "scenarios", sources)

    places = [directory / f"{position}-{version}" for position, version in enumerate(versions)]
    with ThreadPoolExecutor(RUNS_AT_ONCE) as threads:
        runs = [threads.map(observe, versions, places) for observe in (programs_of, scenarios_of)]
        return [{**of_programs, **of_scenarios} for of_programs, of_scenarios in zip(*runs, strict=True)]
