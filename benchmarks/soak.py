"""Soak test: three nodes under steady mixed load, with short retention and periodic kills.

Every result is verified. Exits 1 if one is missing or wrong, or if memory, disk use or p99 latency is much
higher in the last third of the run than in the middle third. The first third is warm-up.
"""

from __future__ import annotations

import argparse
import asyncio
import hashlib
import itertools
import random
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import uvloop

from benchmarks.cluster_lab import NODES, ClusterLab, cluster_lab
from benchmarks.harness import ROOT, median, memory_of, paced, percentile
from lab.processes import Process, start_worker, stop_on_signals
from tq import App, AsyncClient, Retry, Task, TqError, current

RETENTION_SECONDS = 120
RESULT_SECONDS_MAX = 110.0
SAMPLES = 30
KILLS = 9
REQUESTS_PER_SECOND = 10
GROWTH_MAX = 1.3

app = App()


@app.handler("hash")
def hash_payload(payload: bytes) -> bytes:
    return hashlib.sha256(payload).digest()


@app.handler("fetch")
async def fetch(payload: bytes) -> bytes:
    await asyncio.sleep(0.02)
    return hashlib.sha256(payload).digest()


@app.handler("flaky")
async def flaky(payload: bytes) -> bytes:
    if current().attempt == 1:
        raise ConnectionError("the first attempt fails")
    return hashlib.sha256(payload).digest()


class Sample(NamedTuple):
    """The largest node's memory and disk use, and the submit latency since the previous sample."""

    memory_mb: float
    disk_mb: float
    p99_ms: float


class Soak:
    def __init__(self, cluster: ClusterLab, seconds: float, rate: int) -> None:
        self.verified = 0
        self.failures: list[str] = []
        self.samples: list[Sample] = []
        self._cluster = cluster
        self._seconds = seconds
        self._batch = max(1, rate // REQUESTS_PER_SECOND)
        self._rng = random.Random(1)
        self._latencies_ms: list[float] = []
        self._restarting = asyncio.Lock()

    async def run(self) -> None:
        self._worker = self._start_worker()
        try:
            async with AsyncClient(self._cluster.addresses) as client, asyncio.TaskGroup() as group:
                group.create_task(self._sample())
                group.create_task(self._kill_periodically())
                async for _ in paced(REQUESTS_PER_SECOND, int(self._seconds * REQUESTS_PER_SECOND)):
                    group.create_task(self._submit_and_verify(client))
        finally:
            self._worker.stop()

    def _start_worker(self) -> Process:
        arguments = ("benchmarks.soak:app", "--concurrency", "64", "--queues", "default,mail")
        return start_worker(self._cluster.directory, self._cluster.addresses, *arguments, python_path=ROOT)

    def _task(self, payload: bytes) -> Task:
        rng = self._rng
        return Task(
            rng.choices(("hash", "fetch", "flaky"), (60, 38, 2))[0],
            payload,
            rng.choice((50, 150, 200)),
            queue=rng.choice(("default", "mail")),
            delay=rng.choices((None, 5), (9, 1))[0],
            retry=Retry("fixed", base=1),
            unique_key=rng.choices(("", payload[:16].hex()), (9, 1))[0],
        )

    async def _submit_and_verify(self, client: AsyncClient) -> None:
        sizes = self._rng.choices((200, 2_000, 50_000), (80, 19, 1), k=self._batch)
        payloads = [self._rng.randbytes(size) for size in sizes]
        tasks = [self._task(payload) for payload in payloads]
        try:
            start = time.perf_counter()
            task_ids = await client.submit_tasks(tasks)
            self._latencies_ms.append((time.perf_counter() - start) * 1000)
            for task_id, payload in zip(task_ids, payloads, strict=True):
                if await client.wait_for_result(task_id, RESULT_SECONDS_MAX) == hash_payload(payload):
                    self.verified += 1
                else:
                    self.failures.append(f"wrong result for {task_id}")
        except (TqError, TimeoutError) as error:
            self.failures.append(repr(error))

    async def _kill_periodically(self) -> None:
        """The last node is never killed, so that a memory leak would show in it."""
        for victim in itertools.islice(itertools.cycle((*NODES[:-1], "worker")), KILLS):
            await asyncio.sleep(self._seconds / (KILLS + 1))
            async with self._restarting:
                await asyncio.to_thread(self._restart, victim)

    def _restart(self, victim: str) -> None:
        if victim == "worker":
            self._worker.kill()
            self._worker = self._start_worker()
        else:
            self._cluster.brokers.kill(victim)
            self._cluster.brokers.start(victim)
            self._cluster.brokers.ready(victim)

    async def _sample(self) -> None:
        brokers = self._cluster.brokers
        for _ in range(SAMPLES):
            await asyncio.sleep(self._seconds / SAMPLES)
            async with self._restarting:
                memory = max(memory_of(brokers.processes[node]).resident for node in NODES)
            disk = max(_disk_mb(brokers.data_dir(node)) for node in NODES)
            latencies, self._latencies_ms = self._latencies_ms, []
            if latencies:
                self.samples.append(sample := Sample(memory, disk, percentile(latencies, 99)))
                print(f"| {self.verified:,} | {memory:.0f} | {disk:.0f} | {sample.p99_ms:.1f} |", flush=True)


def _disk_mb(directory: Path) -> float:
    total = 0
    for path in directory.rglob("*"):
        with suppress(FileNotFoundError):  # deleted by a compaction
            total += path.stat().st_blocks * 512
    return total / 1e6


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=30, help="duration (default: %(default)s)")
    parser.add_argument("--rate", type=int, default=200, help="tasks per second (default: %(default)s)")
    arguments = parser.parse_args()
    print("| verified tasks | memory (MB) | disk (MB) | submit p99 (ms) |\n|---|---|---|---|")
    with (
        stop_on_signals(),
        cluster_lab(persistence={"completed_task_retention_days": RETENTION_SECONDS / 86_400}) as cluster,
    ):
        soak = Soak(cluster, arguments.minutes * 60, arguments.rate)
        uvloop.run(soak.run())
    third = len(soak.samples) // 3
    for name, values in zip(Sample._fields, zip(*soak.samples, strict=True), strict=True):
        middle, last = median(values[third:-third]), median(values[-third:])
        print(f"{name}: median {middle:.1f} in the middle third, {last:.1f} in the last")
        if last > middle * GROWTH_MAX:
            soak.failures.append(f"{name} grew by more than {GROWTH_MAX} times")
    print(f"{soak.verified:,} tasks verified, {len(soak.failures)} failures", *soak.failures[:20], sep="\n")
    return 1 if soak.failures else 0


if __name__ == "__main__":
    sys.exit(main())
