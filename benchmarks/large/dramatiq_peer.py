"""Dramatiq on Redis, which stores each result there too."""

import os
from concurrent.futures import ThreadPoolExecutor

import dramatiq
from dramatiq.brokers.redis import RedisBroker
from dramatiq.results import Results
from dramatiq.results.backends import RedisBackend

from benchmarks.large import workload
from benchmarks.large.workload import ADDRESS_VARIABLE, Order

SENDING_THREADS = 16
"""Dramatiq has no batch call, but concurrent sends share Redis's syncs."""

broker = RedisBroker(url=os.environ[ADDRESS_VARIABLE])
broker.add_middleware(Results(backend=RedisBackend(url=os.environ[ADDRESS_VARIABLE])))
dramatiq.set_broker(broker)
send = dramatiq.actor(workload.echo, store_results=True).send


def send_many(orders: list[Order]) -> None:
    with ThreadPoolExecutor(SENDING_THREADS) as threads:
        list(threads.map(send, orders))
