"""Run trials: start a private server, probe it from a new process, and repeat in interleaved rounds."""

import json
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

import psutil

from benchmarks.cluster_lab import cluster_lab
from benchmarks.harness import DEPTH_MAX, ROOT
from benchmarks.peers.drain import DRAIN_S, Drain
from benchmarks.peers.rounds import alternate, prepare_environment
from benchmarks.peers.systems import SYSTEMS, Workers
from lab.processes import (
    TCP_ONLY,
    Process,
    ProcessFailed,
    broker_address,
    program,
    start_broker,
    stop_on_signals,
)
from lab.servers import RabbitServer, RedisServer, rabbit_cluster
from lab.slow_disk import with_slow_syncs
from lab.slow_proxy import SlowProxies

PROBE_S_MAX = 180.0
SETTLE_S = 3.0
"""A pause before reading memory, to include the server's background work."""


class Trial(NamedTuple):
    """One measurement. `measure` is a method of `Probe`, or "memory" for the server's megabytes.

    `nodes` applies to tq and RabbitMQ, and the fields after it to a single tq broker.
    """

    system: str
    measure: str
    workload: str = "noop"
    workers: Workers = Workers()
    nodes: int = 1
    sync_delay_ms: int = 0
    round_trip_ms: int = 0
    wal_sync_interval_ms: int = 0

    def describe(self) -> str:
        changed = [
            f"{name}={value}"
            for name in self._fields[4:]
            if (value := getattr(self, name)) != self._field_defaults[name]
        ]
        words = (self.system, self.measure, self.workload, *changed, self.workers.describe())
        return " ".join(filter(None, words))


class Server(NamedTuple):
    """A running server. `pid` is 0 for a cluster."""

    address: str
    pid: int


def run_rounds(
    trials: Sequence[Trial], rounds: int, *, redis_fsync: str = "always", drain_s: float = DRAIN_S
) -> dict[Trial, list[float]]:
    """Run every trial once per round. Each figure is printed at once, so that a later failure loses none."""
    results: dict[Trial, list[float]] = {trial: [] for trial in trials}
    prepare_environment()
    with stop_on_signals(), ExitStack() as stack:
        testbed = Testbed(stack, redis_fsync)
        for label, trial in alternate(list(results), rounds):
            began = time.monotonic()
            result = testbed.run(trial, Drain(drain_s, max(results[trial], default=None)))
            results[trial].append(result)
            took = time.monotonic() - began
            print(f"{label} {trial.describe()}: {result:.2f} ({took:.1f} s)", file=sys.stderr)
    return results


class Testbed:
    """Gives each trial a new server. RabbitMQ starts slowly, so it is kept and gets a new queue instead."""

    def __init__(self, stack: ExitStack, redis_fsync: str) -> None:
        self._stack = stack
        self._redis_fsync = redis_fsync
        self._rabbits: dict[int, RabbitServer] = {}

    def run(self, trial: Trial, drain: Drain) -> float:
        with tempfile.TemporaryDirectory() as name, self._server(trial, Path(name)) as server:
            if trial.measure != "memory":
                with _delayed(server.address, trial.round_trip_ms) as worker_address:
                    return _probe(trial, server.address, worker_address, Path(name), drain)
            _probe(trial._replace(measure="fill"), server.address, server.address, Path(name), drain)
            time.sleep(SETTLE_S)
            # RabbitMQ's command is a script, and the Erlang VM is its largest descendant.
            root = psutil.Process(server.pid)
            return max(process.memory_info().rss for process in (root, *root.children(recursive=True))) / 1e6

    @contextmanager
    def _server(self, trial: Trial, directory: Path) -> Iterator[Server]:
        kind = SYSTEMS[trial.system].server
        if kind == "redis":
            with RedisServer(self._redis_fsync) as redis:
                yield Server(redis.url, redis.pid)
                redis.kill()  # a clean shutdown flushes data that is about to be deleted
        elif kind == "rabbitmq" and trial.measure == "memory":
            with RabbitServer() as rabbit:
                yield Server(rabbit.url, rabbit.pid)
        elif kind == "rabbitmq":
            if trial.nodes not in self._rabbits:
                self._rabbits[trial.nodes] = self._stack.enter_context(rabbit_cluster(trial.nodes))[0]
            yield Server(self._rabbits[trial.nodes].url, 0)
        elif trial.nodes > 1:
            with cluster_lab() as cluster:
                yield Server(cluster.addresses, 0)
        else:
            broker = _start_tq(trial, directory)
            try:
                yield Server(broker_address(broker), broker.pid)
            finally:
                broker.kill()


def _start_tq(trial: Trial, directory: Path) -> Process:
    config = directory / "tq.yaml"
    config.write_text(f"persistence: {{wal_sync_interval_ms: {trial.wal_sync_interval_ms}}}\n")
    command: Sequence[str] = (program("tq-broker"),)
    if trial.sync_delay_ms:
        command = with_slow_syncs(command, trial.sync_delay_ms)
    arguments = ["--config", str(config), "--queue-depth-threshold", str(DEPTH_MAX)]
    if trial.measure != "memory":  # the idle REST and gRPC servers cost only memory and start-up time
        arguments += TCP_ONLY
    return start_broker(directory, *arguments, command=command)


@contextmanager
def _delayed(address: str, round_trip_ms: int) -> Iterator[str]:
    if not round_trip_ms:
        yield address
        return
    with SlowProxies(delay_s=round_trip_ms / 2000) as proxies:
        yield f"127.0.0.1:{proxies.to(int(address.rpartition(':')[2]))}"


def _probe(trial: Trial, address: str, worker_address: str, directory: Path, drain: Drain) -> float:
    request = (
        trial.measure,
        trial.system,
        trial.workload,
        trial.workers,
        worker_address,
        str(directory),
        drain,
    )
    command = (sys.executable, "-m", "benchmarks.peers.probe", json.dumps(request))
    env = {"PEERS_ADDRESS": address, **dict(word.split("=") for word in trial.workers.env.split())}
    with Process(command, log_path=directory / "probe.log", env=env, directory=ROOT) as probe:
        if probe.wait(PROBE_S_MAX):
            raise ProcessFailed(f"{trial.describe()} failed\n{probe.log_tail()}")
    return float((directory / "result").read_text())
