"""The two programs that every engine runs: a function of three steps, and a counter that answers messages."""

from collections.abc import Awaitable, Callable
from typing import NamedTuple

STEPS = ("first", "second", "third")
IN_FLIGHT = 64
CONTINUE_AFTER_MESSAGES = 10

Ask = Callable[[int], Awaitable[int]]
"""Sends a number to one counter, and returns the counter's new total."""
StartCounter = Callable[[int], Awaitable[Ask]]
"""Starts a counter at 0, which will get the given number of messages."""


class Caller(NamedTuple):
    """How a client runs the programs on one engine.

    run_steps: start a function that increments its argument in each step, and wait for the result.
    start_cold_counter: tq only; this counter has no `keep_warm`, so each message replays it.
    start_continuing_counter: tq only; a cold one that continues as new after every CONTINUE_AFTER_MESSAGES.
    """

    run_steps: Callable[[int], Awaitable[int]]
    start_counter: StartCounter
    start_cold_counter: StartCounter | None = None
    start_continuing_counter: StartCounter | None = None


async def increment(number: int) -> int:
    return number + 1
