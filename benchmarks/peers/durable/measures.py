"""Time one engine's functions and messages, and check every result."""

import asyncio
import itertools
import time
from collections.abc import AsyncIterator, Awaitable, Callable

from benchmarks.harness import median
from benchmarks.peers.durable.workloads import IN_FLIGHT, STEPS, TURNS, Caller, StartCounter

WARM_UP_S = 1.0
WINDOW_S = 3.0
SINGLE_FUNCTIONS = 100
PAUSE_S = 0.020
"""Lets the counter begin to wait, as it would between the messages of a real conversation."""
WARM_UP_TURNS = 3
WARM_UP_MESSAGES = range(1, 6)
EARLY_MESSAGES = range(1, 51)
LATE_MESSAGES = range(376, 426)


class WrongResult(Exception):
    """An engine returned a wrong value, so its times must not be published."""


async def measure(caller: Caller) -> AsyncIterator[tuple[str, float]]:
    """Yield each measure's name and figure. The rate comes last, because it leaves background work behind."""
    await asyncio.gather(*(time_function_ms(caller, number) for number in range(IN_FLIGHT)))  # warm-up
    await time_messages_ms(caller.start_counter, WARM_UP_MESSAGES)

    early_ms, late_ms = await time_messages_ms(caller.start_counter, EARLY_MESSAGES, LATE_MESSAGES)
    yield "message_ms", early_ms
    yield "late_message_ms", late_ms
    if caller.start_cold_counter:
        early_ms, late_ms = await time_messages_ms(caller.start_cold_counter, EARLY_MESSAGES, LATE_MESSAGES)
        yield "cold_message_ms", early_ms
        yield "late_cold_message_ms", late_ms

    for name, run_loop in (("calls_s", caller.run_calls), ("sleeps_s", caller.run_sleeps)):
        if run_loop:
            await time_loop_s(run_loop, WARM_UP_TURNS)
            yield name, await time_loop_s(run_loop, TURNS)

    yield (
        "function_ms",
        median([await time_function_ms(caller, number) for number in range(SINGLE_FUNCTIONS)]),
    )

    await count_functions_per_s(caller, WARM_UP_S)
    yield "functions_per_s", await count_functions_per_s(caller, WINDOW_S)


async def time_function_ms(caller: Caller, number: int) -> float:
    began_s = time.perf_counter()
    _check(await caller.run_steps(number), number + len(STEPS))
    return (time.perf_counter() - began_s) * 1000


async def time_loop_s(run_loop: Callable[[int], Awaitable[int]], turns: int) -> float:
    began_s = time.perf_counter()
    _check(await run_loop(turns), turns)
    return time.perf_counter() - began_s


async def count_functions_per_s(caller: Caller, window_s: float) -> float:
    return await count_calls_per_s(lambda number: time_function_ms(caller, number), window_s)


async def count_calls_per_s(call: Callable[[int], Awaitable[object]], window_s: float) -> float:
    """Keep IN_FLIGHT calls running for the window. The last ones count, and so does their time."""
    numbers = itertools.count()
    began_s = time.perf_counter()

    async def call_repeatedly() -> None:
        while time.perf_counter() - began_s < window_s:
            await call(next(numbers))

    await asyncio.gather(*(call_repeatedly() for _ in range(IN_FLIGHT)))
    return next(numbers) / (time.perf_counter() - began_s)


async def time_messages_ms(start_counter: StartCounter, *timed: range) -> list[float]:
    """Ask a new counter, and return the median time of each range of messages. The first message is 1.

    Only the timed messages follow a pause. The others merely lengthen the counter's history.
    """
    messages = max(map(max, timed))
    ask = await start_counter(messages)
    total = 0
    times_ms: dict[int, float] = {}
    for number in range(1, messages + 1):
        if any(number in numbers for numbers in timed):
            await asyncio.sleep(PAUSE_S)
        total += number
        began_s = time.perf_counter()
        _check(await ask(number), total)
        times_ms[number] = (time.perf_counter() - began_s) * 1000
    return [median([times_ms[number] for number in numbers]) for numbers in timed]


def _check(result: int, expected: int) -> None:
    if result != expected:
        raise WrongResult(f"the engine returned {result!r} instead of {expected}")
