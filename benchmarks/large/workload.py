"""The argument and the task that every system runs."""

import os
import time
from pathlib import Path
from random import Random
from typing import Any, TypeAlias

Order: TypeAlias = dict[str, Any]

ADDRESS_VARIABLE, STARTS_VARIABLE = "LARGE_ADDRESS", "LARGE_STARTS"
LINE_BYTES = 198
WAIT_S = 120


def orders(size: int, count: int) -> list[Order]:
    """Return orders of about `size` bytes of JSON. They compress to about a third, as API data does."""
    rng = Random(size)
    words = ["".join(rng.choices("etaoinshrdlucmfwyp", k=rng.randint(3, 9))) for _ in range(300)]

    def line() -> dict[str, object]:
        return {
            "id": rng.randrange(10**9),
            "sku": f"{rng.getrandbits(48):012x}",
            "title": " ".join(rng.choices(words, k=6)),
            "price": {"amount": rng.randrange(10**5) / 100, "currency": "EUR"},
            "tags": rng.choices(words, k=2),
            "gift": rng.random() < 0.1,
        }

    return [{"order": n, "lines": [line() for _ in range(size // LINE_BYTES)]} for n in range(count)]


def echo(order: Order) -> Order:
    """Note the start on the system-wide monotonic clock, and return the argument."""
    with open(os.environ[STARTS_VARIABLE], "ab", buffering=0) as starts:
        starts.write(b"%f\n" % time.monotonic())
    return order


def wait_for_starts(count: int) -> float:
    """Wait until this many tasks have started since the last call, and return when the last one did."""
    path, deadline = Path(os.environ[STARTS_VARIABLE]), time.monotonic() + WAIT_S
    while len(starts := path.read_bytes().split()) < count:
        if time.monotonic() > deadline:
            raise TimeoutError(f"{len(starts)} of {count} tasks started within {WAIT_S} s")
        time.sleep(0.02)
    path.write_bytes(b"")
    return max(map(float, starts))
