"""Injects an asynchronous exception, like Ctrl-C, at each point where CPython can deliver one."""

import dis
import sys
import threading
from collections.abc import Callable, Iterator
from functools import cache
from types import CodeType, FrameType
from typing import Any

from tests.support.waiting import DEADLINE_S
from tq.client.sync import client as sync

PACKAGE = sync.__file__.removesuffix("client/sync/client.py")


class Interrupted(BaseException):
    """The injected exception."""


def is_interrupted(call: Callable[[], object], place: int, times: int = 1) -> bool:
    """Interrupt the call at the given point, counted from 0. Returns False if it has fewer points.

    times: number of interrupts, the later ones at the following function entries.
    """
    strike = _Strike(place, times)
    before = sys.gettrace()
    sys.settrace(strike.trace)
    try:
        next(_isolated(call))
    except Interrupted:
        return True
    finally:
        sys.settrace(before)
        sys.setprofile(None)
    # An exception in a finalizer or callback is reported, not raised.
    return strike.places_left < 0


def _isolated(call: Callable[[], object]) -> Iterator[object]:
    """Give the call its own exception state, which a generator has.

    A trace function that raises at the end of an `except` block leaves the handled exception set, and it
    would become the context of every later exception in this thread.
    """
    yield call()


def ends_in_time(call: Callable[[], object]) -> bool:
    """Run the call in a thread and return whether it finished in time."""
    done = threading.Event()

    def run() -> None:
        call()
        done.set()

    threading.Thread(target=run, daemon=True).start()
    return done.wait(DEADLINE_S)


class _Strike:
    """Raises Interrupted where CPython checks for signals: on function entry, after a call and on a backward
    jump. There is no check between acquiring a C lock in `with` and entering the block.
    """

    def __init__(self, place: int, times: int) -> None:
        self.places_left = place
        self._times = times
        self._last: dict[FrameType, int] = {}

    def trace(self, frame: FrameType, event: str, _: Any) -> Callable[[FrameType, str, Any], Any] | None:
        if not _is_struck(frame):
            return None
        frame.f_trace = self.trace  # newer Pythons report instructions only if this is set first
        frame.f_trace_lines, frame.f_trace_opcodes = False, True
        if event == "call":
            self._count()
        elif event == "opcode":
            before, self._last[frame] = self._last.get(frame, 0), frame.f_lasti
            if _lets_in(frame.f_code, before, frame.f_lasti):
                self._count()
        return self.trace

    def _count(self) -> None:
        self.places_left -= 1
        if self.places_left == -1:
            self._strike()

    def _again(self, frame: FrameType, event: str, _: Any) -> None:
        if self._times and event == "call" and _is_struck(frame):
            self._strike()

    def _strike(self) -> None:
        self._times -= 1
        if self._times:
            # Python removes a hook that raises, so install two to keep one for the next interrupt.
            sys.settrace(self._again)
            sys.setprofile(self._again)
        raise Interrupted


def _is_struck(frame: FrameType) -> bool:
    return frame.f_code.co_filename.startswith((PACKAGE, threading.__file__))


def _lets_in(code: CodeType, before: int, at: int) -> bool:
    """Whether CPython checks for signals between these two bytecode offsets."""
    name = _names(code)[before]
    return name.startswith("CALL") or ("JUMP_BACKWARD" in name and at < before)


@cache
def _names(code: CodeType) -> dict[int, str]:
    return {each.offset: each.opname for each in dis.get_instructions(code)}
