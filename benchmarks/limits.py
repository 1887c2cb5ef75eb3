"""Three limits per task against one, and ten times the keys, by the method of `benchmarks.flow`.

The rates are too high to hold a task, so the figures show the cost of keeping them.
"""

from contextlib import AsyncExitStack
from functools import partial

from benchmarks.flow import SLOTS, TURNS, describe_cpu, drain, fill
from benchmarks.harness import Row, Target
from tq import Concurrency, Rate, Task

THREE = Target("drain rate with three limits, against one", "times", must=0.7, aim=0.8, more_is_better=True)
SCALING = Target(
    "CPU per task with three limits and ten times the keys", "times", must=1.3, aim=1.1, more_is_better=False
)
SHARED = Rate("1000000/s", name="vendor", burst=100_000, cost=3)


def _with_one(keys: int, number: int) -> Task:
    return Task("noop", concurrency=Concurrency(2, f"tenant-{number % keys}"))


def _with_three(keys: int, number: int) -> Task:
    tenant = f"tenant-{number % keys}"
    return Task("noop", concurrency=Concurrency(2, tenant), rate=[SHARED, Rate("100/s", tenant, burst=10)])


async def measure(*, quick: bool) -> list[Row]:
    total = 10_000 if quick else 100_000
    keys = total // 10
    async with AsyncExitStack() as stack:
        many = await fill(stack, total, partial(_with_three, total))
        three = await fill(stack, total, partial(_with_three, keys))
        one = await fill(stack, total, partial(_with_one, keys))
        await drain([one, three, many])
    how = (
        f"{total:,} tasks each in {TURNS} turns, one worker with {SLOTS} slots;"
        " a concurrency and a rate per key, and a shared rate with a cost"
    )
    return [
        Row(
            THREE,
            three.per_second / one.per_second,
            f"{how}, against the concurrency alone; {keys:,} keys; {describe_cpu(three, one)}",
        ),
        Row(
            SCALING,
            many.cpu_s / three.cpu_s,
            f"{how}; {total:,} keys against {keys:,}; {describe_cpu(many, three)}",
        ),
    ]
