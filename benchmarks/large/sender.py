"""`sender FUNCTION SYSTEM NUMBER...` runs a function against LARGE_ADDRESS, and prints its figure."""

import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor, wait
from importlib import import_module
from threading import Barrier
from typing import Any

from benchmarks.large.workload import ADDRESS_VARIABLE, WAIT_S, orders, wait_for_starts
from tq import Client

FLOODING_CLIENTS = 4
PING_PAUSE_S = 0.01
STREAM_THREADS = 8
DISTINCT_ORDERS = 64
WARM_UP_S = 1.0
"""Time for all of a worker's threads to connect."""


def flood(_: object, size: int, count: int) -> float:
    """Send random bytes that no worker takes. Return the milliseconds of another client's longest ping."""
    address, payload, longest_s = os.environ[ADDRESS_VARIABLE], os.urandom(size), 0.0

    def send_share() -> None:
        with Client(address, timeout=WAIT_S) as client:
            for _ in range(count // FLOODING_CLIENTS):
                client.submit_task("large", payload, queue="unserved")

    with Client(address, timeout=WAIT_S) as other, ThreadPoolExecutor(FLOODING_CLIENTS) as threads:
        other.ping()
        shares = [threads.submit(send_share) for _ in range(FLOODING_CLIENTS)]
        while wait(shares, PING_PAUSE_S).not_done:
            began = time.monotonic()
            other.ping()
            longest_s = max(longest_s, time.monotonic() - began)
    for share in shares:
        share.result()
    return 1000 * longest_s


def stream(peer: Any, size: int, count: int, per_second: int) -> float:
    """Send at an even rate. Return the milliseconds of the longest send."""
    values, connected = orders(size, DISTINCT_ORDERS), Barrier(STREAM_THREADS)

    def connect(_: int) -> None:
        connected.wait(WAIT_S)
        peer.send({})

    def send_share(first: int) -> float:
        longest_s = 0.0
        for number in range(first, count, STREAM_THREADS):
            time.sleep(max(0, began + number / per_second - time.monotonic()))
            sent = time.monotonic()
            peer.send(values[number % len(values)])
            longest_s = max(longest_s, time.monotonic() - sent)
        return longest_s

    with ThreadPoolExecutor(STREAM_THREADS) as threads:
        list(threads.map(connect, range(STREAM_THREADS)))
        wait_for_starts(STREAM_THREADS)
        began = time.monotonic() + WARM_UP_S
        return 1000 * max(threads.map(send_share, range(STREAM_THREADS)))


def echo(peer: Any, size: int, count: int) -> float:
    """Send a batch. Return the tasks per second from its first send to its last start."""
    values = orders(size, DISTINCT_ORDERS)
    peer.send_many([{}, {}])
    wait_for_starts(2)
    time.sleep(WARM_UP_S)
    began = time.monotonic()
    peer.send_many([values[number % len(values)] for number in range(count)])
    return count / (wait_for_starts(count) - began)


if __name__ == "__main__":
    function, system, *numbers = sys.argv[1:]
    print(globals()[function](import_module(f"{__package__}.{system}_peer"), *map(int, numbers)))
