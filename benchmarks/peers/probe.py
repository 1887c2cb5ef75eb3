"""Take one measurement of one system. `trial` runs this module in a new process."""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from importlib import import_module
from pathlib import Path

import psutil

from benchmarks.harness import ROOT
from benchmarks.peers.systems import CORES, SYSTEMS, Workers
from benchmarks.peers.workloads import CPU_S
from lab.processes import Process, ProcessFailed, program, stop_on_signals, wait_until

WARM_UP_S = 0.3
WINDOW_S = 1.2
END_TO_END_S = 3.0
POLL_S = 0.025
START_S_MAX = 60.0
BATCH = 1_000
SINGLE_SENDS_PER_CHECK = 20
BACKLOG_MAX = {"noop": 100_000, "io": 100_000, "cpu": 3_000 + int(CORES / CPU_S)}
IN_FLIGHT_MAX = 5_000
"""End to end, the producer pauses while this many tasks are unfinished."""
WAITING_TASKS = 100_000


class Probe:
    """Each public method is a measure, and all but `fill` return tasks per second."""

    def __init__(
        self, system: str, workload: str, workers: Workers, worker_address: str, directory: Path
    ) -> None:
        self._system = SYSTEMS[system]
        self._peer = import_module(f"benchmarks.peers.{system}_peer")
        self._workload = workload
        self._task = f"async_{workload}" if workers.is_async else workload
        self._workers = workers
        self._worker_address = worker_address
        self._directory = directory

    def send(self) -> float:
        return _rate_of(lambda: self._peer.send(self._task, SINGLE_SENDS_PER_CHECK)) * SINGLE_SENDS_PER_CHECK

    def send_many(self) -> float:
        return _rate_of(lambda: self._peer.send_many(self._task, BATCH)) * BATCH

    def fill(self) -> float:
        for _ in range(WAITING_TASKS // BATCH):
            self._peer.send_many(self._task, BATCH)
        return float(self._peer.count_unfinished())

    def drain(self) -> float:
        """Measure the middle of a backlog: neither the workers' start nor the emptying queue counts."""
        backlog = self._fill_backlog()
        with self._running_workers(backlog):
            began, first = self._sample_until(WARM_UP_S, backlog * 3 // 4)[-1]
            samples = self._sample_until(WINDOW_S, backlog // 10)
        ended, last = next((sample for sample in reversed(samples) if sample[1]), (began, first))
        if last >= first:
            raise ProcessFailed(
                f"no rate could be measured: of {backlog} tasks, {first} and then {last} remained"
            )
        return (first - last) / (ended - began)

    def end_to_end(self) -> float:
        """Count finished tasks while a producer sends batches."""
        self._peer.send_many(self._task, BATCH * 2)
        with self._running_workers(BATCH * 2):
            self._produce_for(WARM_UP_S)
            return self._produce_for(END_TO_END_S)

    def _produce_for(self, seconds: float) -> float:
        total = unfinished = int(self._peer.count_unfinished())
        began = time.perf_counter()
        while time.perf_counter() - began < seconds:
            if unfinished < IN_FLIGHT_MAX:
                self._peer.send_many(self._task, BATCH)
                total += BATCH
            else:
                time.sleep(POLL_S)
            unfinished = self._peer.count_unfinished()
        return (total - unfinished) / (time.perf_counter() - began)

    def _fill_backlog(self) -> int:
        """Send for a fixed time, so that a faster system gets a larger backlog. Returns its size."""
        sent, deadline = 0, time.perf_counter() + self._system.fill_s
        with self._unsynced_redis():
            while sent < BACKLOG_MAX[self._workload] and time.perf_counter() < deadline:
                self._peer.send_many(self._task, BATCH)
                sent += BATCH
        if (stored := self._peer.count_unfinished()) != sent:
            raise ProcessFailed(f"{sent} tasks were sent, but the server holds {stored}")
        return sent

    @contextmanager
    def _unsynced_redis(self) -> Iterator[None]:
        """Turn off fsync while filling, which is not measured, so that the backlog outlasts the window."""
        if self._system.server != "redis":
            yield
            return
        redis = self._peer.redis
        fsync = redis.config_get("appendfsync")["appendfsync"]
        redis.config_set("appendfsync", "no")
        yield
        redis.config_set("appendfsync", fsync)

    def _sample_until(self, seconds: float, unfinished_min: int) -> list[tuple[float, int]]:
        """Return (time, unfinished tasks) pairs until either limit is reached."""
        samples: list[tuple[float, int]] = []
        deadline = time.perf_counter() + seconds
        while not samples or (samples[-1][0] < deadline and samples[-1][1] > unfinished_min):
            time.sleep(POLL_S)
            unfinished = self._peer.count_unfinished()
            samples.append((time.perf_counter(), unfinished))
        return samples

    @contextmanager
    def _running_workers(self, backlog: int) -> Iterator[None]:
        """Enter once a task has finished. Fails if a worker exits or logs an exception."""
        name, *arguments = f"{self._system.command} {self._workers.options}".split()
        env = {"PEERS_ADDRESS": self._worker_address, "PYTHONPATH": str(ROOT)}
        workers: list[Process] = []

        def has_progressed() -> bool:
            _check(workers)
            return bool(self._peer.count_unfinished() < backlog)

        with ExitStack() as stack:
            for number in range(self._workers.copies):
                log_path = self._directory / f"worker{number}.log"
                workers.append(Process((program(name), *arguments), log_path=log_path, env=env))
                stack.callback(_kill_tree, workers[-1])
            wait_until(has_progressed, START_S_MAX, what=workers[0].log_tail, every=POLL_S)
            yield
            _check(workers)


def _check(workers: list[Process]) -> None:
    for worker in workers:
        if not worker.is_running or "Traceback" in worker.log_path.read_text(errors="replace"):
            raise ProcessFailed(f"a worker failed\n{worker.log_tail()}")


def _kill_tree(worker: Process) -> None:
    """Some workers start their children in new process groups."""
    children = psutil.Process(worker.pid).children(recursive=True) if worker.is_running else []
    worker.kill()
    for child in children:
        with suppress(psutil.NoSuchProcess):
            child.kill()


def _rate_of(call: Callable[[], None]) -> float:
    """Calls per second, after connecting and a warm-up."""
    call()
    for seconds in (WARM_UP_S, WINDOW_S):
        calls, began = 0, time.perf_counter()
        while (elapsed := time.perf_counter() - began) < seconds:
            call()
            calls += 1
    return calls / elapsed


def main() -> None:
    measure, system, workload, workers, worker_address, directory = json.loads(sys.argv[1])
    probe = Probe(system, workload, Workers(*workers), worker_address, Path(directory))
    with stop_on_signals(), ExitStack() as stack:
        if system == "rabbitmq":
            # The server outlives the trial. A filled queue stays, because its memory is read afterwards.
            peer = import_module("benchmarks.peers.rabbitmq_peer")
            peer.create_queue()
            if measure != "fill":
                stack.callback(peer.delete_queue)
        result = getattr(probe, measure)()
    Path(directory, "result").write_text(str(result))


if __name__ == "__main__":
    main()
