"""Celery on Redis, without a result backend."""

import os

from celery import Celery
from redis import Redis

from benchmarks.peers.workloads import PAYLOAD, block_on_io, burn_cpu, record_start

ADDRESS = os.environ["PEERS_ADDRESS"]

app = Celery("peers", broker=ADDRESS)
if os.environ.get("ACKS_LATE"):
    app.conf.update(task_acks_late=True, task_reject_on_worker_lost=True, task_ignore_result=True)
redis = Redis.from_url(ADDRESS)


@app.task
def noop(payload: str) -> None:
    pass


@app.task
def io(payload: str) -> None:
    block_on_io()


@app.task
def cpu(payload: str) -> None:
    burn_cpu()


@app.task
def started(payload: str) -> None:
    record_start()


TASKS = {"noop": noop, "io": io, "cpu": cpu, "started": started}


def send(task: str, count: int) -> None:
    for _ in range(count):
        TASKS[task].delay(PAYLOAD)


def send_many(task: str, count: int) -> None:
    with app.producer_or_acquire() as producer:
        for _ in range(count):
            TASKS[task].apply_async((PAYLOAD,), producer=producer)


def count_unfinished() -> int:
    with redis.pipeline() as counts:
        counts.llen("celery")
        counts.hlen("unacked")
        return int(sum(counts.execute()))
