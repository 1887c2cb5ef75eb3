"""The program that every engine runs: a function that saves steps, publishes its stage, and waits."""

from collections.abc import Awaitable, Callable

FEW_STEPS = 10
MANY_STEPS = 3_000
STAGE = "review"
WAIT_S = 600

Read = Callable[[], Awaitable[object]]
"""Returns the stage of one function, or None until it has one."""
Start = Callable[[int], Awaitable[Read]]
"""Starts a function that saves the given number of steps."""
