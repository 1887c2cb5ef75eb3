"""Waits for senders and workers to succeed, and finds their pauses. Times are Unix seconds."""

from collections.abc import Sequence
from itertools import pairwise

from lab.hosts.senders import Sender
from lab.hosts.workers import Worker
from lab.processes import READY_SECONDS_MAX, wait_until

Program = Sender | Worker


def first_success_s(program: Program, since_s: float) -> float | None:
    return next((each for each in program.successes_s() if each > since_s), None)


def wait_for_success(programs: Sequence[Program], since_s: float) -> None:
    """Wait until each program has had a task acknowledged or started after this time, which may be ahead."""

    def stuck() -> list[str]:
        return [each.name for each in programs if first_success_s(each, since_s) is None]

    wait_until(lambda: not stuck(), READY_SECONDS_MAX, what=lambda: f"{stuck()} are stuck", every=0.25)


def longest_pause_s(program: Program, since_s: float) -> float:
    """Return the longest time between two successes, of which the second came after `since_s`."""
    return max(later - earlier for earlier, later in pairwise(program.successes_s()) if later > since_s)
