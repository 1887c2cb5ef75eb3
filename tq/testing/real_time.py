"""Keeps the timers of the fixtures' event loops running while a test freezes time."""

from __future__ import annotations

import time
from functools import partial
from typing import TYPE_CHECKING, TypeVar

if TYPE_CHECKING:
    import asyncio

Loop = TypeVar("Loop", bound="asyncio.AbstractEventLoop")

_monotonic = partial(time.monotonic)
"""freezegun replaces the function in every module that holds it, but does not look inside a `partial`."""


def with_real_time(loop: Loop) -> Loop:
    """Make a new loop ignore freezegun. uvloop does so anyway, and is left as it is."""
    import asyncio  # deferred, because pytest loads this module in every test run

    if isinstance(loop, asyncio.BaseEventLoop):
        vars(loop)["time"] = _monotonic
    return loop
