"""Measure one engine, check its rows, and log the rate as a JSON line. `trial` runs this in a new process."""

import itertools
import json
import sys
from importlib import import_module

import uvloop

from benchmarks.peers.durable.measures import WARM_UP_S, WINDOW_S, WrongResult, count_calls_per_s
from benchmarks.peers.transactions.workload import metadata, open_database, payments


async def main(engine: str) -> None:
    peer = import_module(f"benchmarks.peers.transactions.{engine}_peer")
    database = open_database()
    metadata.create_all(database)
    numbers = itertools.count()
    async with peer.connect() as pay:
        await pay(next(numbers))  # waits for the worker
        await count_calls_per_s(lambda _: pay(next(numbers)), WARM_UP_S)
        rate = await count_calls_per_s(lambda _: pay(next(numbers)), WINDOW_S)
    with database.connect() as connection:
        if sorted(connection.scalars(payments.select())) != list(range(next(numbers))):
            raise WrongResult("the table does not have exactly one row for each call")
    print(json.dumps({"rate": rate}), flush=True)


if __name__ == "__main__":
    uvloop.run(main(sys.argv[1]))
