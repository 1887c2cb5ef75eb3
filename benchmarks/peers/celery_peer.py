"""Celery on Redis. `task_acks_late` is what keeps a task when its worker dies."""

from __future__ import annotations

import os

from celery import Celery
from redis import Redis

ADDRESS = os.environ["PEERS_ADDRESS"]
PAYLOAD = "x" * 200
WORKER = (
    *("celery", "-A", "benchmarks.peers.celery_peer:app", "worker"),
    *("--concurrency", "1", "--loglevel", "WARNING", "--hostname", "w%i@%h"),
    *("--without-gossip", "--without-mingle", "--without-heartbeat"),
)

app = Celery("peers", broker=ADDRESS)
app.conf.update(task_acks_late=True, task_ignore_result=True, worker_prefetch_multiplier=64)
redis = Redis.from_url(ADDRESS)


@app.task
def noop(payload: str) -> None:
    """Do nothing, to measure only the queue's overhead."""


def submit() -> None:
    noop.delay(PAYLOAD)


def left() -> int:
    return int(redis.llen("celery")) + int(redis.hlen("unacked"))
