"""RQ. Its SimpleWorker does not fork for each task, and is many times as fast as its usual one."""

from __future__ import annotations

import os

from redis import Redis
from rq import Queue

ADDRESS = os.environ["PEERS_ADDRESS"]
PAYLOAD = "x" * 200
WORKER = ("rq", "worker", "--url", ADDRESS, "--worker-class", "rq.SimpleWorker", "--quiet", "default")

redis = Redis.from_url(ADDRESS)
queue = Queue(connection=redis)


def noop(payload: str) -> None:
    """Do nothing, to measure only the queue's overhead."""


def submit() -> None:
    queue.enqueue(noop, PAYLOAD, result_ttl=0)


def left() -> int:
    return int(queue.count + queue.started_job_registry.count)
