"""The time that a new process takes to import tq, and that a worker takes from its start to `ready`."""

import json
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from benchmarks.harness import lab
from lab.processes import program

TITLES = ("`import tq`, ms", "`from tq import App`, ms", "a worker's start, ms")
_TIMED = "from time import perf_counter as now; began = now(); {}; print(1000 * (now() - began))"


@contextmanager
def sampling() -> Iterator[Callable[[], list[float]]]:
    with lab() as running:
        yield lambda: [_import_ms("import tq"), _import_ms("from tq import App"), _start_ms(running.address)]


def _import_ms(statement: str) -> float:
    return float(subprocess.check_output([sys.executable, "-c", _TIMED.format(statement)]))


def _start_ms(address: str) -> float:
    command = [program("tq-worker"), "--broker-addr", address, "--log-format", "json"]
    began_s = time.perf_counter()
    with subprocess.Popen(command, stdout=subprocess.PIPE) as worker:
        assert worker.stdout is not None
        next(line for line in worker.stdout if json.loads(line)["event"] == "ready")
        took_s = time.perf_counter() - began_s
        worker.terminate()
        worker.communicate()
    return 1000 * took_s
