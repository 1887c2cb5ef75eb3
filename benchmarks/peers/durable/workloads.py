"""The programs that the engines run: a function of three steps, two loops, and a counter of messages."""

from collections.abc import Awaitable, Callable
from typing import NamedTuple

STEPS = ("first", "second", "third")
IN_FLIGHT = 64
TURNS = 1_000
SLEEP_S = 0.001

Ask = Callable[[int], Awaitable[int]]
"""Sends a number to one counter, and returns the counter's new total."""
StartCounter = Callable[[int], Awaitable[Ask]]
"""Starts a counter at 0, which will get the given number of messages."""


class Caller(NamedTuple):
    """How a client runs the programs on one engine.

    run_steps: start a function that increments its argument in each step, and wait for the result.
    run_calls: start a function that calls this many children in turn, and wait for their count.
    run_sleeps: the same for a function that takes this many turns of a step and a sleep of SLEEP_S.
    start_cold_counter: tq only; this counter has `keep_warm=0`, so each message replays it.
    """

    run_steps: Callable[[int], Awaitable[int]]
    start_counter: StartCounter
    run_calls: Callable[[int], Awaitable[int]] | None = None
    run_sleeps: Callable[[int], Awaitable[int]] | None = None
    start_cold_counter: StartCounter | None = None


async def increment(number: int) -> int:
    return number + 1
