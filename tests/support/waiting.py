"""Poll a condition until a deadline, from blocking or asynchronous tests."""

import asyncio
import time

from lab.processes import ProcessFailed

DEADLINE_S = 120
"""For any wait that only a hang should outlast. A passing test never waits it out, so it is generous."""
POLL_S = 0.002
POLL_S_MAX = 0.2
POLL_SHARE = 0.05
"""Polls are this share of the time already waited apart, so that a long wait costs little CPU."""


def wait_until(condition, timeout=DEADLINE_S, *, what="the condition", every=POLL_S):
    """Return the first truthy value of `condition()`, or raise ProcessFailed after `timeout` seconds.

    `what` describes the wait in the error: a string, or a function that returns one.
    `every` is the shortest pause between polls, in seconds.
    """
    started_s = time.monotonic()
    while not (value := condition()):
        if (waited_s := time.monotonic() - started_s) >= timeout:
            raise ProcessFailed(f"waited {timeout:.0f} s: {_describe(what)}")
        time.sleep(_pause_s(every, waited_s))
    return value


async def async_wait_until(condition, timeout=DEADLINE_S, *, what="the condition", every=POLL_S):
    """Like `wait_until`, but raises TimeoutError. `condition` may be a coroutine function."""
    started_s = time.monotonic()
    while True:
        value = condition()
        if asyncio.iscoroutine(value):
            value = await asyncio.wait_for(value, timeout)
        if value:
            return value
        if (waited_s := time.monotonic() - started_s) >= timeout:
            raise TimeoutError(f"waited {timeout:g} s for {_describe(what)}")
        await asyncio.sleep(_pause_s(every, waited_s))


def _pause_s(every, waited_s):
    return max(every, min(waited_s * POLL_SHARE, POLL_S_MAX))


def _describe(what):
    return what() if callable(what) else what
