"""Run trials in alternating rounds: start an engine on empty data, and probe it from a new process."""

import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import cast

from benchmarks.harness import ROOT
from benchmarks.peers.durable.engines import PROGRAMS, Engine
from benchmarks.peers.rounds import alternate, prepare_environment
from lab.processes import Process, ProcessFailed, stop_on_signals

PROBE_S_MAX = 180.0

Results = dict[Engine, dict[str, list[float]]]
"""engine -> measure -> the figure of each round"""


def run_rounds(engines: Sequence[Engine], rounds: int, package: str = PROGRAMS) -> Results:
    results: Results = {engine: {} for engine in engines}
    prepare_environment()
    with stop_on_signals():
        for label, engine in alternate(engines, rounds):
            began_s = time.monotonic()
            figures = _run_trial(engine, package)
            shown = ", ".join(f"{name} {figure:.2f}" for name, figure in figures.items())
            print(f"{label} {engine.name}: {shown} ({time.monotonic() - began_s:.1f} s)", file=sys.stderr)
            for name, figure in figures.items():
                results[engine].setdefault(name, []).append(figure)
    return results


def _run_trial(engine: Engine, package: str) -> dict[str, float]:
    command = (sys.executable, "-m", f"{package}.probe", engine.name)
    with tempfile.TemporaryDirectory() as directory, engine.serve(Path(directory)) as address:
        log_path = Path(directory, "probe.log")
        with Process(command, log_path=log_path, env={"PEERS_ADDRESS": address}, directory=ROOT) as probe:
            if probe.wait(PROBE_S_MAX):
                raise ProcessFailed(f"the trial of {engine.name} failed\n{probe.log_tail()}")
        return {
            str(line["measure"]): cast(float, line["figure"]) for line in probe.events() if "measure" in line
        }
