"""Writes enough large payloads to fill several levels of the store, so that compactions affect the rate."""

import os
import tempfile
import time
from contextlib import closing

from benchmarks.harness import SCRATCH, lab
from tq import Client, Task
from tq.broker.storage.rocks import RocksStore
from tq.broker.tables import Table

TOTAL_MIB = 3 * 1024
BATCH_MIB = 4


def write_rates(total_mib: int = TOTAL_MIB) -> list[float]:
    """Return the MiB per second through a new broker, and directly into a new store."""
    batch = [os.urandom(1024**2) for _ in range(BATCH_MIB)]
    return [total_mib / write(batch, total_mib // BATCH_MIB) for write in (_submit_s, _store_s)]


def _submit_s(batch: list[bytes], batches: int) -> float:
    with lab() as running, Client(running.address, timeout=60) as client:
        started = time.perf_counter()
        for _ in range(batches):
            client.submit_tasks([Task("noop", payload) for payload in batch])
        client.list_tasks(limit=1)  # a read waits for the store's writes
        return time.perf_counter() - started


def _store_s(batch: list[bytes], batches: int) -> float:
    with (
        tempfile.TemporaryDirectory(dir=SCRATCH) as directory,
        closing(RocksStore.open(f"{directory}/store", create=True)) as store,
    ):
        started = time.perf_counter()
        for first in range(0, batches * len(batch), len(batch)):
            store.write(
                [(Table.PAYLOAD, seq.to_bytes(8), payload) for seq, payload in enumerate(batch, first)]
            )
        store.sync()
        return time.perf_counter() - started
