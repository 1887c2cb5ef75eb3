"""Keeps the timers of the fixtures' event loops and waits running while a test freezes time."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import TYPE_CHECKING

from tq.clock import monotonic_s, sleep_interruptibly

if TYPE_CHECKING:
    import asyncio


POLL_S = 0.01


def with_real_time[Loop: "asyncio.AbstractEventLoop"](loop: Loop) -> Loop:
    """Make a new loop ignore freezegun. uvloop does so anyway, and is left as it is."""
    import asyncio  # deferred, because pytest loads this module in every test run

    if isinstance(loop, asyncio.BaseEventLoop):
        vars(loop)["time"] = monotonic_s
    return loop


def outlasts_frozen_time(is_over: Callable[[], bool], timeout_s: float) -> bool:
    """If time is frozen, wait for a condition in real time. Return True if it still does not hold then."""
    if time.monotonic is monotonic_s.func:
        return False
    deadline = monotonic_s() + timeout_s
    while not is_over():
        if monotonic_s() >= deadline:
            return True
        sleep_interruptibly(POLL_S)
    return False
