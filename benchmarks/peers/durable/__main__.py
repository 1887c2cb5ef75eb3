"""Compare tq's durable functions with other engines. A full run also updates docs/project/benchmarks.md."""

from __future__ import annotations

import argparse
import platform
import subprocess
from collections.abc import Sequence
from importlib.metadata import version

from benchmarks.harness import ROOT
from benchmarks.pages import hardware, replace_generated
from benchmarks.peers.durable import report
from benchmarks.peers.durable.engines import ENGINES, TQ, Engine
from benchmarks.peers.durable.trial import run_rounds
from benchmarks.peers.figures import describe_rounds
from benchmarks.peers.options import parse_arguments

PAGE = ROOT / "docs/project/benchmarks.md"


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.peers.durable", description=__doc__)
    arguments = parse_arguments(parser, list(ENGINES))
    engines = [ENGINES[name] for name in arguments.names]
    conditions = _conditions(engines, arguments.rounds)
    results = run_rounds(engines, arguments.rounds)
    text = f"{conditions}\n\n{report.results_table(results)}"
    print(text)
    if {TQ, *report.BASELINES} <= set(engines):
        print(f"\n{report.targets_table(results)}")
    if len(engines) == len(ENGINES) and arguments.rounds > 1:
        PAGE.write_text(replace_generated(PAGE.read_text(), report.BEGIN, text))


def _conditions(engines: Sequence[Engine], rounds: int) -> str:
    software = [f"Python {platform.python_version()}"]
    for engine in engines:
        software.append(f"{engine.package} {version(engine.package)}")
        if engine.find_server:
            software.append(subprocess.check_output((engine.find_server(), "--version"), text=True).strip())
    return f"Each figure is {describe_rounds(rounds)}. {hardware()}.\n{', '.join(software)}."


if __name__ == "__main__":
    main()
