"""The transaction as a DBOS workflow with one call of a datasource. It runs in the caller's process."""

import asyncio
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager

from dbos import DBOS, SQLAlchemyDatasource

from benchmarks.peers.transactions.workload import THREADS, insert_payment, open_database


@asynccontextmanager
async def connect() -> AsyncIterator[Callable[[int], Awaitable[int]]]:
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(THREADS))
    url = os.environ["PEERS_DATABASE"]
    DBOS(config={"name": "peers", "system_database_url": url, "enable_otlp": False, "log_level": "WARNING"})
    source = SQLAlchemyDatasource.create(url, engine=open_database())

    @source.transaction(isolation_level="READ COMMITTED")  # as for tq; DBOS's default is SERIALIZABLE
    def insert(number: int) -> int:
        return insert_payment(source.sql_session(), number)

    @DBOS.workflow()
    def pay(number: int) -> int:
        return int(insert(number))

    DBOS.launch()
    try:
        yield lambda number: asyncio.to_thread(pay, number)
    finally:
        DBOS.destroy()
