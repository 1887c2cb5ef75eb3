"""Lets a handler wait until it is stopped.

As in `tests.differential.stalls`, a task has a long timeout that it moves to a moment from now. So it times
out only after it has done all that comes before.
"""

from __future__ import annotations

import tq
from tests.differential.journal import Journal
from tests.differential.stalls import TIMEOUT_S
from tests.support.waiting import async_wait_until, wait_until

POLL_S = 0.1


def become_ready(stop: str, journal: Journal) -> None:
    """Tell the operator that the task may be cancelled, or let it time out."""
    journal.record("ready", True)
    if stop == "timeout":
        tq.current().extend(TIMEOUT_S)


def pause_until(event: str, journal: Journal) -> None:
    wait_until(lambda: journal.read(event), what=repr(event), every=POLL_S)


async def async_pause_until(event: str, journal: Journal) -> None:
    await async_wait_until(lambda: journal.read(event), what=repr(event), every=POLL_S)
