"""Poll a condition until a deadline, from blocking or asynchronous tests."""

import asyncio
import time

from lab import processes

DEADLINE_S = 120
"""For any wait that only a hang should outlast. A passing test never waits it out, so it is generous."""
POLL_S = 0.002


def wait_until(condition, timeout=DEADLINE_S, *, what="the condition", every=POLL_S):
    """Return the first truthy value of `condition()`, or raise ProcessFailed after `timeout` seconds.

    `what` describes the wait in the error: a string, or a function that returns one.
    """
    return processes.wait_until(condition, timeout, what=lambda: _describe(what), every=every)


async def async_wait_until(condition, timeout=DEADLINE_S, *, what="the condition", every=POLL_S):
    """Like `wait_until`, but raises TimeoutError. `condition` may be a coroutine function."""
    deadline = time.monotonic() + timeout
    while True:
        value = condition()
        if asyncio.iscoroutine(value):
            value = await asyncio.wait_for(value, timeout)
        if value:
            return value
        if time.monotonic() >= deadline:
            raise TimeoutError(f"waited {timeout:g} s for {_describe(what)}")
        await asyncio.sleep(every)


def _describe(what):
    return what() if callable(what) else what
