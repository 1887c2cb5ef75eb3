"""tq with strict durability and 256 async slots."""

from __future__ import annotations

import os

from tq import Client

ADDRESS = os.environ["PEERS_ADDRESS"]
PAYLOAD = b"x" * 200
WORKER = (
    *("tq-worker", "benchmarks.handlers:app", "--broker-addr", ADDRESS),
    *("--kind", "async", "--concurrency", "256"),
)

client = Client(ADDRESS)


def submit() -> None:
    client.submit_task("noop", PAYLOAD)


def left() -> int:
    stats = client.stats()
    return stats.pending_count + stats.in_progress_count
