"""The transaction as a task with one `once.step`. The worker loads this module too."""

import os
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

from sqlalchemy.orm import sessionmaker

from benchmarks.peers.transactions.workload import insert_payment, metadata, open_database
from tq import App
from tq.integrations.sqlalchemy import Once

app = App(os.environ["PEERS_ADDRESS"])
once = Once(sessionmaker(open_database()), metadata)


@app.task
def pay(number: int) -> int:
    return once.step("insert", insert_payment, number)


async def _run(number: int) -> int:
    handle = await pay.asend(number)
    return await handle.aresult()


@asynccontextmanager
async def connect() -> AsyncIterator[Callable[[int], Awaitable[int]]]:
    yield _run
    await app.aclose()
