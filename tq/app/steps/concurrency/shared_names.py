"""Detects a step name that concurrent branches share.

Occurrences of a name are numbered in the order they start. If timing decides that order, a replay gives each
branch the saved result of another. Sleeps and compensations have no results to swap.
"""

import asyncio
from itertools import takewhile

from tq.app.control import mark_final
from tq.app.steps.keys import Key
from tq.errors import BadRequest
from tq.messages.workflows import COMPENSATION, SLEEP

_SHAREABLE = (SLEEP, COMPENSATION)


class ThreadOrder:
    """Checks that two threads do not use one step name at the same time, since their order can vary."""

    def __init__(self) -> None:
        self._users: dict[tuple[int, str], Key] = {}

    def enter(self, key: Key) -> None:
        # setdefault is atomic, so no lock is needed.
        if key.kind not in _SHAREABLE and self._users.setdefault(key[:2], key) is not key:
            raise _shared(key)

    def leave(self, key: Key) -> None:
        if self._users.get(key[:2]) is key:
            del self._users[key[:2]]


class LoopOrder:
    """Checks the step names of asyncio tasks.

    Asyncio tasks start in a fixed order, so they may share the name of their first step, but no later one.

    Time is counted in turns of the event loop. A replayed step does not yield, so the branches of a `gather`
    may run one after another, but they do so within one turn.
    """

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._turn = 0
        self._is_turn_ending = False
        self._last_uses: dict[tuple[int, str], tuple[object, int]] = {}
        self._open: dict[Key, tuple[object, int]] = {}
        self._spans: dict[object, list[tuple[int, int]]] = {}
        """The first and last loop iteration of each branch's finished steps, in the order they ended."""

    def enter(self, key: Key, branch: object) -> None:
        if key.kind in _SHAREABLE:
            return
        start = self._now()
        spans = self._spans.setdefault(branch, [])
        user, used = self._last_uses.get(key[:2], (branch, start))
        if user is not branch:
            ended_since = takewhile(lambda span: span[1] >= used, reversed(spans))
            if any(first <= used for first, _ in ended_since):
                raise _shared(key)
        self._last_uses[key[:2]] = self._open[key] = branch, start

    def leave(self, key: Key) -> None:
        if (use := self._open.pop(key, None)) is not None:
            self._spans[use[0]].append((use[1], self._now()))

    def _now(self) -> int:
        if not self._is_turn_ending and not self._loop.is_closed():
            self._is_turn_ending = True
            self._loop.call_soon(self._end_turn)
        return self._turn

    def _end_turn(self) -> None:
        self._turn += 1
        self._is_turn_ending = False


def _shared(key: Key) -> BadRequest:
    return mark_final(
        BadRequest(
            f"{key}: concurrent branches share this name, so a later run could swap their results; put the"
            " branch's item in the name"
        )
    )
