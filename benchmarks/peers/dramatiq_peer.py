"""Dramatiq on Redis, with its default middleware."""

import os

import dramatiq
from dramatiq.brokers.redis import RedisBroker
from redis import Redis

from benchmarks.peers.workloads import PAYLOAD, block_on_io, burn_cpu, record_start

ADDRESS = os.environ["PEERS_ADDRESS"]

dramatiq.set_broker(RedisBroker(url=ADDRESS))
redis = Redis.from_url(ADDRESS)


@dramatiq.actor
def noop(payload: str) -> None:
    pass


@dramatiq.actor
def io(payload: str) -> None:
    block_on_io()


@dramatiq.actor
def cpu(payload: str) -> None:
    burn_cpu()


@dramatiq.actor
def started(payload: str) -> None:
    record_start()


TASKS = {"noop": noop, "io": io, "cpu": cpu, "started": started}


def send(task: str, count: int) -> None:
    for _ in range(count):
        TASKS[task].send(PAYLOAD)


send_many = send
"""Dramatiq has no batch call; a `group` also sends one message at a time."""


def count_unfinished() -> int:
    return int(redis.hlen("dramatiq:default.msgs"))
