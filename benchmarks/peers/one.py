"""Measure one system: `python -m benchmarks.peers.one NAME TASKS PROCESSES` prints JSON."""

from __future__ import annotations

import json
import os
import sys
import tempfile
import time
from collections.abc import Callable
from importlib import import_module
from pathlib import Path

from benchmarks.harness import ROOT
from lab.processes import Process, program, wait_until

WARM_UP = 200
POLL_S = 0.02
SECONDS_MAX = 300.0


def main() -> None:
    name, total, processes = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
    peer = import_module(f"benchmarks.peers.{name}_peer")
    for _ in range(WARM_UP):
        peer.submit()
    began = time.perf_counter()
    for _ in range(total):
        peer.submit()
    submitted = total / (time.perf_counter() - began)
    with tempfile.TemporaryDirectory() as directory:
        workers = [_start(peer.WORKER, Path(directory) / f"{n}.log") for n in range(processes)]
        try:
            drained = _drained(peer.left)
        finally:
            for worker in workers:
                worker.stop()
    print(json.dumps({"submitted": submitted, "drained": drained}))


def _start(command: tuple[str, ...], log: Path) -> Process:
    path = os.pathsep.join(filter(None, (str(ROOT), os.environ.get("PYTHONPATH"))))
    return Process((program(command[0]), *command[1:]), log_path=log, env={"PYTHONPATH": path})


def _drained(left: Callable[[], int]) -> float:
    """Tasks per second, from when the backlog first shrinks until it is empty."""
    everything = left()
    first = _wait(lambda: 0 if (now := left()) == everything else now)
    began = time.perf_counter()
    _wait(lambda: not left())
    return first / (time.perf_counter() - began)


def _wait(condition: Callable[[], int]) -> int:
    return wait_until(condition, SECONDS_MAX, what=lambda: "the tasks are not done", every=POLL_S)


if __name__ == "__main__":
    main()
