"""The cases. Each takes a system and a number of nodes, and returns its figures by title."""

import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple
from unittest.mock import patch

from benchmarks.deployment import deployed
from benchmarks.harness import cpu_seconds_of, memory_of, peak_memory_of
from benchmarks.large.workload import ADDRESS_VARIABLE, STARTS_VARIABLE, WAIT_S
from lab.processes import Process, program
from lab.servers import RedisServer, rabbit_cluster
from lab.slow_site import slow_site

MIB = 1024**2
SETTLE_S = 1.0
"""Time for the flushes that a burst has caused."""
RETURN_S = 11.0
"""Time for the broker to sync its store and then to return free memory, each of which it does every 5 s."""
WORKERS = {
    "tq": (program("tq-worker"), f"{__package__}.tq_peer:app", "--concurrency"),
    "dramatiq": (program("dramatiq"), f"{__package__}.dramatiq_peer", "--processes", "1", "--threads"),
    "rabbitmq": (sys.executable, "-m", f"{__package__}.rabbitmq_peer"),
}


class Side(NamedTuple):
    """A system, and the directory from which its programs import `tq` and `benchmarks`."""

    system: str
    tree: Path


def cost(side: Side, nodes: int) -> dict[str, float]:
    """32 sends of 8 MiB from four clients, on the real disk."""
    with _serving(side, nodes) as leader:
        assert leader is not None
        before_s = cpu_seconds_of(leader)
        _send(side, "flood", 8 * MIB, 32)
        time.sleep(SETTLE_S)
        used_s = cpu_seconds_of(leader) - before_s
        time.sleep(RETURN_S)
        return {
            "The leader's CPU time, ms for each MiB": 1000 * used_s / (8 * 32),
            "Its peak memory, MB": peak_memory_of(leader),
            "Its memory afterwards, MB": memory_of(leader).resident,
        }


def stall(side: Side, nodes: int) -> dict[str, float]:
    """80 sends of 1 MiB, while each flush takes 2 s."""
    with slow_site(flush_ms=2_000), _serving(side, nodes):
        return {"Another client's longest ping, ms": _send(side, "flood", MIB, 80)}


def longest(side: Side, nodes: int) -> dict[str, float]:
    """1,000 tasks that take and return 10 kB, at 100 a second."""
    with slow_site(), _serving(side, nodes), _working(side, 4):
        return {"The longest send, ms": _send(side, "stream", 10_000, 1_000, 100)}


def echo(side: Side, nodes: int) -> dict[str, float]:
    """A batch of 250 tasks that take and return 100 kB."""
    with slow_site(), _serving(side, nodes), _working(side, 32):
        return {"Tasks a second": _send(side, "echo", 100_000, 250)}


CASES: dict[str, Callable[[Side, int], dict[str, float]]] = {
    case.__name__: case for case in (cost, stall, longest, echo)
}
WITH_PEERS = ("longest", "echo")


@contextmanager
def _serving(side: Side, nodes: int) -> Iterator[Process | None]:
    """Run the servers, and point the processes that are started in the block at them. Yield tq's leader."""
    with ExitStack() as stack:
        starts = stack.enter_context(tempfile.NamedTemporaryFile())
        stack.enter_context(
            patch.dict(os.environ, {"PYTHONPATH": str(side.tree), STARTS_VARIABLE: starts.name})
        )
        leader = None
        if side.system == "dramatiq":
            address = stack.enter_context(RedisServer()).url
        elif side.system == "rabbitmq":
            address = stack.enter_context(rabbit_cluster(nodes))[0].url
        else:
            deployment = stack.enter_context(deployed(nodes))
            address, leader = deployment.addresses, deployment.leader
        os.environ[ADDRESS_VARIABLE] = address
        yield leader


@contextmanager
def _working(side: Side, threads: int) -> Iterator[None]:
    with tempfile.NamedTemporaryFile() as log:
        worker = Process([*WORKERS[side.system], str(threads)], log_path=Path(log.name), directory=side.tree)
        try:
            yield
        finally:
            worker.kill()


def _send(side: Side, function: str, *numbers: int) -> float:
    command = [sys.executable, "-m", f"{__package__}.sender", function, side.system, *map(str, numbers)]
    return float(subprocess.check_output(command, cwd=side.tree, timeout=2 * WAIT_S))
