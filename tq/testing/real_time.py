"""Keeps the timers of the fixtures' event loops and waits running while a test freezes time."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, TypeVar

from tq.clock import sleep_interruptibly

if TYPE_CHECKING:
    import asyncio

Loop = TypeVar("Loop", bound="asyncio.AbstractEventLoop")

POLL_S = 0.01

_monotonic = partial(time.monotonic)
"""freezegun replaces the function in every module that holds it, but does not look inside a `partial`."""


def with_real_time(loop: Loop) -> Loop:
    """Make a new loop ignore freezegun. uvloop does so anyway, and is left as it is."""
    import asyncio  # deferred, because pytest loads this module in every test run

    if isinstance(loop, asyncio.BaseEventLoop):
        vars(loop)["time"] = _monotonic
    return loop


def outlasts_frozen_time(is_over: Callable[[], bool], timeout_s: float) -> bool:
    """If time is frozen, wait for a condition in real time. Return True if it still does not hold then."""
    if time.monotonic is _monotonic.func:
        return False
    deadline = _monotonic() + timeout_s
    while not is_over():
        if _monotonic() >= deadline:
            return True
        sleep_interruptibly(POLL_S)
    return False
