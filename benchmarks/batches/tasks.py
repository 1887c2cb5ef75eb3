"""Both handlers commit each call on a pooled connection: `tq-worker benchmarks.batches.tasks:app`."""

import os
from collections.abc import Iterator

from psycopg_pool import ConnectionPool

from tq import App

URL_VARIABLE = "BENCH_POSTGRES_URL"
SLOTS = 4
SIZE = 100
TABLE = "CREATE TABLE events (id bigint PRIMARY KEY, body text NOT NULL)"

app = App()


@app.resource
def pool() -> Iterator[ConnectionPool]:
    with ConnectionPool(os.environ[URL_VARIABLE], min_size=SLOTS, open=True) as opened:
        yield opened


@app.task(name="insert_one")
def insert_one(row: tuple[int, str]) -> None:
    with pool.get().connection() as connection:
        connection.execute("INSERT INTO events VALUES (%s, %s)", row)


@app.batch(name="insert_many", size=SIZE, wait="1s")
def insert_many(rows: list[tuple[int, str]]) -> None:
    with pool.get().connection() as connection, connection.cursor().copy("COPY events FROM STDIN") as copy:
        for row in rows:
            copy.write_row(row)
