"""A web shop's tasks and an hour of its traffic, which give the screenshots their history.

The tasks really run. To fit the hour into minutes, they and the broker's clock run TIME_SCALE times fast.
`python -m tests.system.broker.api.dashboard.shop PRESENT_MS FLAGS...` runs such a broker.
"""

import asyncio
import math
import os
import random
import sys
import time
from collections.abc import Iterator
from unittest.mock import patch

import tq
from tq.broker.main import main as broker_main

TIME_SCALE = 15
MINUTES = 60
STEP_S = 5
"""Tasks are submitted at this interval of the broker's clock."""
HISTORY_S = MINUTES * 60 / TIME_SCALE
"""The real time that the hour takes."""
SCALE_VARIABLE = "SHOP_TIME_SCALE"
MAIL_OUTAGE = range(34, 39)
PHOTO_IMPORTS = dict.fromkeys((7, 8, 9, 43, 44, 45, 46), 240)
"""minute -> photos"""
SALE = range(21, 28)

app = tq.App()


async def work_for(seconds: float) -> None:
    await asyncio.sleep(random.uniform(0.5, 1.5) * seconds / float(os.environ[SCALE_VARIABLE]))


@app.task(name="send_email", queue="mail", max_retries=3, retry=["20s", "45s", "90s"])
async def send_email(to: str, order: int, failure_rate: float = 0) -> str:
    await work_for(1.2)
    if random.random() < failure_rate:
        raise ConnectionError(f"smtp-{order % 3}.example.org:25 timed out")
    return f"<{order}@example.org>"


@app.task(name="charge_card", queue="payments", priority="high", max_retries=0)
async def charge_card(order: int, currency: str) -> str:
    await work_for(2)
    if currency not in ("EUR", "USD"):
        raise ValueError(f"no exchange rate for {currency!r}")
    return f"ch_{order}"


@app.task(name="resize_photo", queue="photos", priority="low")
async def resize_photo(path: str, width: int) -> str:
    await work_for(2.5)
    return f"{width}/{path}"


@app.task(name="build_report", queue="reports", timeout="1h")
async def build_report(month: str) -> None:
    await work_for(600)


async def run_hour(present_ms: int) -> None:
    """Submit the traffic of the hour that ends at `present_ms`."""
    clock, rng = CatchingUpClock(present_ms), random.Random(1)
    orders = iter(range(40_000, sys.maxsize))
    for second in range(0, MINUTES * 60, STEP_S):
        due_ms = present_ms - (MINUTES * 60 - second) * 1000
        await asyncio.sleep(max(0, due_ms - clock.now_ms()) / 1000 / TIME_SCALE)
        submit_step(second, orders, rng)


def submit_step(second: int, orders: Iterator[int], rng: random.Random) -> None:
    minute = second // 60
    per_minute = (95 + minute + 20 * math.sin(minute / 4)) * (2 if minute in SALE else 1)
    placed = [next(orders) for _ in range(round(per_minute * STEP_S / 60 * rng.uniform(0.5, 1.5)))]
    failure_rate = 0.6 if minute in MAIL_OUTAGE else 0.02
    charge_card.send_many([(order, "CHF" if rng.random() < 0.001 else "EUR") for order in placed[::2]])
    send_email.send_many([(f"customer{order % 977}@example.org", order, failure_rate) for order in placed])
    photos = rng.randint(1, 6) + PHOTO_IMPORTS.get(minute, 0) * STEP_S // 60
    resize_photo.send_many([(f"products/{rng.randrange(10**5)}.jpg", 640) for _ in range(photos)])


class CatchingUpClock:
    """Runs TIME_SCALE times fast until `present_ms`, and is the system's clock from then on."""

    def __init__(self, present_ms: int) -> None:
        self._present_ns = present_ms * 1_000_000

    def now_ms(self) -> int:
        return (time.time_ns() - self._behind_ns()) // 1_000_000

    def monotonic_ms(self) -> int:
        return self.monotonic_ns() // 1_000_000

    def monotonic_ns(self) -> int:
        return time.monotonic_ns() + 2 * MINUTES * 60 * 10**9 - self._behind_ns()  # never negative

    def _behind_ns(self) -> int:
        return max(0, self._present_ns - time.time_ns()) * (TIME_SCALE - 1)


if __name__ == "__main__":
    with patch("tq.clock.SystemClock", lambda: CatchingUpClock(int(sys.argv[1]))):
        raise SystemExit(broker_main(sys.argv[2:]))
