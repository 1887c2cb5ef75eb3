"""Memory and disk per task, and the disk space left after a purge. Payloads are incompressible."""

import argparse
import asyncio
import random
from collections.abc import Callable
from pathlib import Path

from benchmarks.harness import Lab, lab, memory_of
from lab.processes import broker_address, stop_on_signals
from tq import AsyncClient, Concurrency, Rate, Task
from tq.broker.storage.data_dir import STORE_NAME

PAYLOAD_BYTES = 200
BATCH = 1_000
WAIT_SECONDS_MAX = 300.0
RECLAIM_SECONDS = 15.0
"""How long the broker is left idle after a purge before its disk use is measured."""


async def _measure(
    name: str, total: int, task_of: Callable[[bytes], Task], *, has_worker: bool = False
) -> None:
    """Memory is read after a restart, which leaves out buffers and caches that have a fixed size."""
    rng = random.Random(1)
    with lab() as running:
        running.broker.wait_for_event("ready")
        empty_mb = memory_of(running.broker).anonymous
        async with AsyncClient(running.address) as client:
            for _ in range(total // BATCH):
                task_ids = await client.submit_tasks(
                    [task_of(rng.randbytes(PAYLOAD_BYTES)) for _ in range(BATCH)]
                )
            if has_worker:
                with running.start_worker(concurrency=256):
                    await client.wait_for_result(task_ids[-1], WAIT_SECONDS_MAX)
        _restart(running)
        memory = (memory_of(running.broker).anonymous - empty_mb) * 1e6 / total
        disk = _table_bytes(running.directory)
        print(f"| {name} | {memory:.0f} | {disk / total:.0f} |", flush=True)
        if has_worker:
            async with AsyncClient(running.address) as client:
                await client.purge("completed")
            await asyncio.sleep(RECLAIM_SECONDS)
            print(f"| {name}, then purged | | {_table_bytes(running.directory) / total:.0f} |", flush=True)


def _restart(running: Lab) -> None:
    """Restart twice: the first start flushes the write-ahead log, which takes memory."""
    for _ in range(2):
        running.broker.stop()
        running.broker = running.start_broker()
        running.address = broker_address(running.broker)


def _table_bytes(directory: Path) -> int:
    return sum(path.stat().st_size for path in (directory / "data" / STORE_NAME).glob("*.sst"))


def _task_with_one_key(payload: bytes) -> Task:
    return Task("noop", payload, concurrency=Concurrency(2, key=payload[:8].hex()))


def _task_with_three_keys(payload: bytes) -> Task:
    key = payload[:8].hex()
    return Task(
        "noop", payload, concurrency=Concurrency(2, key=key), rate=Rate("100/m", key=key), fair_by=key
    )


async def _measure_all(total: int) -> None:
    await _measure("pending", total, lambda payload: Task("noop", payload))
    await _measure("scheduled", total, lambda payload: Task("noop", payload, delay="1d"))
    await _measure("pending, with a concurrency key of its own", total, _task_with_one_key)
    await _measure("pending, with three keys of its own", total, _task_with_three_keys)
    await _measure("completed", total, lambda payload: Task("noop", payload), has_worker=True)
    await _measure(
        "finished, holding a unique key",
        total,
        lambda payload: Task(
            "noop",
            payload,
            expires_at="2001-01-01T00:00:00Z",
            unique_key=payload[:16].hex(),
            unique_ttl="1d",
        ),
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tasks", type=int, default=200_000, help="tasks per row (default: %(default)s)")
    total = max(parser.parse_args().tasks // BATCH, 1) * BATCH
    print(f"| task with {PAYLOAD_BYTES} bytes of payload | memory (bytes) | disk (bytes) |\n|---|---|---|")
    with stop_on_signals():
        asyncio.run(_measure_all(total))


if __name__ == "__main__":
    main()
