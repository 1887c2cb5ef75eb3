"""Dramatiq on Redis. It acknowledges after the task by default."""

from __future__ import annotations

import os

import dramatiq
from dramatiq.brokers.redis import RedisBroker
from redis import Redis

ADDRESS = os.environ["PEERS_ADDRESS"]
PAYLOAD = "x" * 200
WORKER = (
    *("dramatiq", "benchmarks.peers.dramatiq_peer", "--skip-logging"),
    *("--processes", "1", "--threads", "8"),
)

dramatiq.set_broker(RedisBroker(url=ADDRESS))
redis = Redis.from_url(ADDRESS)


@dramatiq.actor
def noop(payload: str) -> None:
    """Do nothing, to measure only the queue's overhead."""


def submit() -> None:
    noop.send(PAYLOAD)


def left() -> int:
    return int(redis.hlen("dramatiq:default.msgs"))
