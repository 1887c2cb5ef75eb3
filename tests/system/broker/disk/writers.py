"""Tasks that write a lot. Random bytes, because the store compresses."""

import os
from pathlib import Path

from celery import Celery

import tq

app = tq.App()
celery = Celery(
    broker=f"tq://{os.environ.get('TQ_BROKER_ADDR')}", backend=f"tq://{os.environ.get('TQ_BROKER_ADDR')}"
)


@app.task(name="produce", max_retries=0)
async def produce(size: int) -> bytes:
    return os.urandom(size)


@app.task(name="save_steps", max_retries=0)
def save_steps(journal: str, number: int, steps: int) -> None:
    def step(index: int) -> bytes:
        with Path(journal).open("a") as file:
            file.write(f"{number}.{index}\n")
        return os.urandom(500_000)

    for index in range(steps):
        tq.current().step("write", step, index)


@celery.task(name="add")
def add(x, y):
    return x + y
