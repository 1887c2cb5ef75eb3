"""Time durable loops with default options, and the message that has to replay a long history.

Prints, for each kind of loop, how much longer ten times the turns take. Exits with 1 if any takes more than
twelve times as long. The worker loads this module too.
"""

import argparse
import asyncio
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks.harness import ROOT, SCRATCH
from benchmarks.pages import hardware, table
from lab.processes import TCP_ONLY, broker_address, start_broker, start_worker, stop_on_signals
from tq import App, Concurrency, current
from tq.app.tasks.function import TaskFunction

RATIO_MAX = 12
FAN_OUT = 4
SLEEP_S = 0.001
COLD_MESSAGES, COLD_SAMPLE = 400, 25
RESULT_S_MAX = 600.0

type Loop = TaskFunction[[int], Any, Any]

app = App()


def add_one(number: int) -> int:
    return number + 1


@app.task
async def increment(number: int) -> int:
    return number + 1


@app.task
def blocking_increment(number: int) -> int:
    return number + 1


@app.task
async def calls(turns: int) -> int:
    number = 0
    for _ in range(turns):
        number = await current().acall("increment", increment.s(number))
    return number


@app.task
def blocking_calls(turns: int) -> int:
    number = 0
    for _ in range(turns):
        number = current().call("increment", blocking_increment.s(number))
    return number


@app.task
async def sleeps(turns: int) -> int:
    ctx, number = current(), 0
    for _ in range(turns):
        number = await ctx.astep("increment", add_one, number)
        await ctx.asleep("pause", SLEEP_S)
    return number


@app.task
def blocking_sleeps(turns: int) -> int:
    ctx, number = current(), 0
    for _ in range(turns):
        number = ctx.step("increment", add_one, number)
        ctx.sleep("pause", SLEEP_S)
    return number


@app.task
async def gathers(turns: int) -> int:
    ctx, number = current(), 0
    for _ in range(turns):
        number = max(await asyncio.gather(*(ctx.acall("part", increment.s(number)) for _ in range(FAN_OUT))))
    return number


async def answer(turns: int) -> int:
    ctx, total = current(), 0
    for _ in range(turns):
        if message := await ctx.areceive("next", {"add": int}):
            total += message.value
            await message.areply(total)
    return total


messages = app.task(name="messages")(answer)
cold_messages = app.task(name="cold messages", keep_warm=0)(answer)


@app.task
def blocking_messages(turns: int) -> int:
    ctx, total = current(), 0
    for _ in range(turns):
        if message := ctx.receive("next", {"add": int}):
            total += message.value
            message.reply(total)
    return total


def time_loop(task: Loop, turns: int, **options: Any) -> float:
    began_s = time.perf_counter()
    result = task.options(**options).send(turns).result(RESULT_S_MAX)
    assert result == turns, f"{task.name} returned {result} after {turns} turns"
    return time.perf_counter() - began_s


def time_messages(task: Loop, turns: int, suspended: int = 0) -> list[float]:
    """Return the seconds until each answer. suspended: how many of the last are sent to a suspended task."""
    handle, times_s = task.send(turns), []
    for number in range(turns):
        while number >= turns - suspended and handle.info().status != "blocked":
            time.sleep(SLEEP_S)
        began_s = time.perf_counter()
        total = handle.ask("add", 1, RESULT_S_MAX)
        times_s.append(time.perf_counter() - began_s)
        assert total == number + 1, f"{task.name} answered {total} to message {number + 1}"
    return times_s


LOOPS: dict[str, Callable[[int], float]] = {
    "calls": partial(time_loop, calls),
    "calls, def": partial(time_loop, blocking_calls),
    "sleeps": partial(time_loop, sleeps),
    "sleeps, def": partial(time_loop, blocking_sleeps),
    "messages": lambda turns: sum(time_messages(messages, turns)),
    "messages, def": lambda turns: sum(time_messages(blocking_messages, turns)),
    "gather": partial(time_loop, gathers),
    "calls, fair_by": partial(time_loop, calls, fair_by="tenant"),
    "calls, ordered": partial(time_loop, calls, concurrency=Concurrency(1, ordered=True)),
    "calls, concurrency": partial(time_loop, calls, concurrency=1),
}


@contextmanager
def serving() -> Iterator[None]:
    """Run a broker that syncs its writes and a worker, both without flags."""
    SCRATCH.mkdir(parents=True, exist_ok=True)
    with (
        stop_on_signals(),
        tempfile.TemporaryDirectory("loops", dir=SCRATCH) as name,
        start_broker(Path(name), *TCP_ONLY) as broker,
    ):
        address = os.environ["TQ_BROKER_ADDR"] = broker_address(broker)
        with start_worker(Path(name), address, "benchmarks.loops:app", name="w", python_path=ROOT):
            yield
            app.close()


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.loops", description=__doc__)
    parser.add_argument("--turns", type=int, default=100, help="the turns of the shorter loop (100)")
    parser.add_argument("--only", action="append", choices=[*LOOPS, "cold"], help="run only this; repeatable")
    arguments = parser.parse_args()
    turns, chosen = arguments.turns, arguments.only or [*LOOPS, "cold"]
    print(f"{hardware()}.\n")
    with serving():
        time_loop(calls, 2)  # loads the code of steps
        times_s = {name: (run(turns), run(10 * turns)) for name, run in LOOPS.items() if name in chosen}
        cold_s = (
            time_messages(cold_messages, COLD_MESSAGES + COLD_SAMPLE // 2, COLD_SAMPLE)
            if "cold" in chosen
            else []
        )
    rows = [(name, f"{few:.2f}", f"{many:.2f}", f"{many / few:.1f}") for name, (few, many) in times_s.items()]
    if rows:
        print(table(("Loop", f"{turns:,} turns, s", f"{10 * turns:,} turns, s", "Ratio"), rows, align="--:"))
    if cold_s:
        median_ms = 1000 * statistics.median(cold_s[-COLD_SAMPLE:])
        print(f"\nMessage {COLD_MESSAGES} takes {median_ms:.1f} ms if it is cold (median of {COLD_SAMPLE}).")
    return int(any(many > RATIO_MAX * few for few, many in times_s.values()))


if __name__ == "__main__":
    sys.exit(main())
