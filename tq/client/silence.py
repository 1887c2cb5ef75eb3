"""Decides when a program pings a silent node, and when it leaves it. No I/O; callers pass the time.

1. Silence begins with the last data. If no reply was due then, it begins again with the next request or wait.
   A send buffer that is draining counts as data, because a ping would only queue behind the upload.
2. The node is pinged after `ping_s` of silence, and left after another `answer_s`.
3. A late check delays those after it, and there are two after the ping. A program that was blocked therefore
   reads what has arrived before it blames the node.
4. While nothing is awaited, silence counts only with `counts_while_idle`. The node is pinged after `idle_s`,
   and that ping is awaited like any request.

`silence.ts` is Node's port. Both run the cases in `tests/conformance/vectors/silence.json`.
"""

from __future__ import annotations

from enum import StrEnum
from math import inf
from typing import NamedTuple

CHECKS_AFTER_PING = 2


class Timeouts(NamedTuple):
    """How long a connection may be silent."""

    ping_s: float
    """The silence before a ping."""
    answer_s: float
    """The time that the node then has to send anything."""
    idle_s: float = inf
    """The silence before a ping while nothing is awaited."""
    counts_while_idle: bool = False
    """Whether the first two also apply while nothing is awaited."""


class Awaited(StrEnum):
    """What a program is waiting for on a connection."""

    NOTHING = "nothing"
    PUSH = "push"
    """Something that may take any time, such as the end of a task."""
    REPLY = "reply"


class Action(StrEnum):
    """What a connection must do now."""

    WAIT = "wait"
    PING = "ping"
    LEAVE = "leave"


class Silence:
    """Follows the silence of one connection, which calls `check` at `due_s`. Any method may move it."""

    def __init__(self, timeouts: Timeouts, now_s: float) -> None:
        self.timeouts = timeouts
        self.heard(now_s, Awaited.NOTHING)

    @property
    def due_s(self) -> float:
        return min(self._timeout_due_s, self._idle_due_s)

    def heard(self, now_s: float, awaited: Awaited) -> None:
        """Record that data has arrived, and what is still awaited after it."""
        timeouts = self.timeouts
        is_idle = awaited is Awaited.NOTHING
        self._awaited = awaited
        self._silent_checks = 0
        self._timeout_due_s = inf if is_idle and not timeouts.counts_while_idle else now_s + timeouts.ping_s
        self._idle_due_s = now_s + timeouts.idle_s if is_idle else inf

    def expect(self, now_s: float) -> None:
        """Record that a request or a wait has begun."""
        if self._awaited is Awaited.REPLY:
            return
        self._awaited = Awaited.REPLY
        self._idle_due_s = inf
        if not (self.timeouts.counts_while_idle or self._silent_checks):
            self._timeout_due_s = now_s + self.timeouts.ping_s

    def check(self, now_s: float, *, is_draining: bool) -> Action:
        """Return what to do now.

        is_draining: whether the node has taken queued data since the last check.
        """
        if is_draining:
            self.heard(now_s, self._awaited)
        if now_s >= self._timeout_due_s:
            self._silent_checks += 1
            self._timeout_due_s = now_s + self.timeouts.answer_s / CHECKS_AFTER_PING
            if self._silent_checks > CHECKS_AFTER_PING:
                return Action.LEAVE
            if self._silent_checks == 1:
                return self._ping(now_s)
        return self._ping(now_s) if now_s >= self._idle_due_s else Action.WAIT

    def explain(self) -> str:
        """Say why the node is left, in words that follow its address."""
        return f"did not respond for {self.timeouts.ping_s + self.timeouts.answer_s:g} s"

    def _ping(self, now_s: float) -> Action:
        self.expect(now_s)
        return Action.PING
