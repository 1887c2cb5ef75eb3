"""Detects a step name that concurrent branches share.

Occurrences of a name are numbered in the order they start. If timing decides that order, a replay gives each
branch the saved result of another.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import takewhile

from tq.app.control import mark_final
from tq.errors import BadRequest


class ThreadOrder:
    """Threads run in no fixed order, so they cannot use a name at the same time."""

    def __init__(self) -> None:
        self._users: dict[tuple[str, str], object] = {}

    @contextmanager
    def using(self, kind: str, name: str) -> Iterator[None]:
        user = object()
        if self._users.setdefault((kind, name), user) is not user:  # atomic, so no lock is needed
            raise _shared(kind, name)
        try:
            yield
        finally:
            del self._users[kind, name]


class LoopOrder:
    """Asyncio tasks start in a fixed order, so they may share the name of their first step, but no later one.

    Time is counted in turns of the event loop. A replayed step does not yield, so the branches of a `gather`
    may run one after another, but they do so within one turn.
    """

    def __init__(self) -> None:
        self._turn = 0
        self._is_turn_ending = False
        self._last_uses: dict[tuple[str, str], tuple[object, int]] = {}
        self._spans: dict[object, list[tuple[int, int]]] = {}
        """The first and last turn of each branch's finished steps, in the order they ended."""

    @contextmanager
    def using(self, kind: str, name: str) -> Iterator[None]:
        loop, branch = asyncio.get_running_loop(), asyncio.current_task()
        spans = self._spans.setdefault(branch, [])
        start = self._now(loop)
        user, used = self._last_uses.get((kind, name), (branch, start))
        if user is not branch:
            ended_since = takewhile(lambda span: span[1] >= used, reversed(spans))
            if any(first <= used for first, _ in ended_since):
                raise _shared(kind, name)
        self._last_uses[kind, name] = branch, start
        try:
            yield
        finally:
            spans.append((start, self._now(loop)))

    def _now(self, loop: asyncio.AbstractEventLoop) -> int:
        if not self._is_turn_ending and not loop.is_closed():
            self._is_turn_ending = True
            loop.call_soon(self._end_turn)
        return self._turn

    def _end_turn(self) -> None:
        self._turn += 1
        self._is_turn_ending = False


def _shared(kind: str, name: str) -> BadRequest:
    return mark_final(
        BadRequest(
            f"{kind} {name!r:.80}: concurrent branches share this name, so a later run could swap their"
            " results; put the branch's item in the name"
        )
    )
