"""Decides when a program pings a silent node, asks another about it, or leaves it. No I/O.

On every connection:

1. Silence begins with the last data. If no reply was due then, it begins again with the next request or wait.
   A send buffer that is draining counts as data, because a ping would only queue behind the upload.
2. The node is pinged after `ping_s` of silence, and left after another `answer_s`.
3. A late check delays those after it, and there are two after the ping. A program that was blocked therefore
   reads what has arrived before it blames the node.
4. While nothing is awaited, silence counts only with `counts_while_idle`. The node is pinged after `idle_s`,
   and that ping is awaited like any request.

A cluster's node is left sooner if it has been replaced. These rules never change the times of rule 2.

5. While anything is awaited, the node is pinged after 0.4 s, or after 1 s if it has just answered a ping.
6. 0.4 s after a ping, the program asks another listed address who leads, or its only address again.
7. It leaves if the answer names another node as leader, in a later term than its own WELCOME had.
8. It does not leave early while a request that is unsafe to repeat has no reply.
9. If no leader is named, it asks the next address after 0.05 s, doubling up to 0.8 s. A question gets 0.25 s
   for TCP and 0.5 s in all. Those double, at most twice, when more questions in a row have run out of time
   than there are addresses to ask.
10. Any other answer is a false alarm. It doubles the times of rules 5 and 6 for a minute, up to 3.2 s, so
    that clients add little to an overload.

`silence.ts` is Node's port. Both run the cases in `tests/conformance/vectors/silence.json`.
"""

from enum import StrEnum
from math import inf
from typing import NamedTuple

from tq.dialling.leader_inquiry import LeaderInquiry, Question
from tq.protocol.events import Welcomed

CHECKS_AFTER_PING = 2
REPEAT_S = 1.0
"""The time between pings while a node answers them, and between checks while rule 8 applies."""


class Timeouts(NamedTuple):
    """How long a connection may be silent."""

    ping_s: float
    """How long the node may be silent before it is pinged."""
    answer_s: float
    """How long the node has after a ping to send anything."""
    idle_s: float = inf
    """How long the node may be silent before it is pinged, while no reply or push is awaited."""
    counts_while_idle: bool = False
    """Whether `ping_s` and `answer_s` also apply while nothing is awaited."""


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
    ASK = "ask"
    """Carry out `Silence.question`, and pass the result to `Silence.answered`."""
    LEAVE = "leave"


class Silence:
    """Decides when one connection pings its silent node, asks others who leads, or gives up.

    The connection calls `check` at `due_s`, which any method may change.
    """

    def __init__(self, timeouts: Timeouts, now_s: float) -> None:
        self.timeouts = timeouts
        self.inquiry: LeaderInquiry | None = None
        """Asks other nodes who leads. Set after the handshake with a cluster's node, for rules 5 to 10."""
        self._has_pinged = False
        self.heard(now_s, Awaited.NOTHING)

    @property
    def due_s(self) -> float:
        return min(self._timeout_due_s, self._idle_due_s, self._inquiry_due_s)

    @property
    def successor(self) -> str:
        """Where to find the leader that has replaced the node. Empty unless this silence has revealed one."""
        return self.inquiry.successor if self.inquiry is not None else ""

    def heard(self, now_s: float, awaited: Awaited) -> None:
        """Record that data has arrived, and what is still awaited after it."""
        timeouts = self.timeouts
        is_idle = awaited is Awaited.NOTHING
        self._awaited = awaited
        self._silent_checks = 0
        self._timeout_due_s = inf if is_idle and not timeouts.counts_while_idle else now_s + timeouts.ping_s
        self._idle_due_s = now_s + timeouts.idle_s if is_idle else inf
        self._inquiry_due_s = inf if is_idle else now_s + self._patience_s(now_s)
        if self._has_pinged and self.inquiry is not None:
            self.inquiry.begin()
            self._inquiry_due_s = max(self._inquiry_due_s, now_s + REPEAT_S)
        self._has_pinged = False
        self.question: Question | None = None
        """The pending question to another node about who leads. Data from this node cancels it."""

    def expect(self, now_s: float) -> None:
        """Record that a request or a wait has begun."""
        if self._awaited is Awaited.REPLY:
            return
        self._awaited = Awaited.REPLY
        self._idle_due_s = inf
        self._inquiry_due_s = now_s + self._patience_s(now_s)
        if not (self.timeouts.counts_while_idle or self._silent_checks):
            self._timeout_due_s = now_s + self.timeouts.ping_s

    def check(self, now_s: float, *, is_draining: bool, is_repeatable: bool) -> Action:
        """Return what to do now.

        is_draining: whether the node has taken queued data since the last check.
        is_repeatable: whether every request without a reply could be sent again.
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
        if now_s >= self._idle_due_s:
            return self._ping(now_s)
        if now_s >= self._inquiry_due_s and self.inquiry is not None:
            return self._inquire(self.inquiry, now_s, is_repeatable=is_repeatable)
        return Action.WAIT

    def answered(self, question: Question, answer: Welcomed | None, now_s: float) -> None:
        """Record what another node said about who leads: its WELCOME, or None if connecting failed."""
        if question is self.question and self.inquiry is not None:
            self.question = None
            self._inquiry_due_s = now_s + self.inquiry.judge(question.dial, answer, now_s)

    def explain(self) -> str:
        """Say why the connection is given up, as a phrase to follow the node's address."""
        if self.successor:
            return "did not respond, and had been replaced as leader"
        return f"did not respond for {self.timeouts.ping_s + self.timeouts.answer_s:g} s"

    def _patience_s(self, now_s: float) -> float:
        return inf if self.inquiry is None else self.inquiry.patience_s(now_s)

    def _ping(self, now_s: float) -> Action:
        if not self._has_pinged:
            self._has_pinged = True
            if self._awaited is Awaited.NOTHING:
                self.expect(now_s)
            self._awaited = Awaited.REPLY
            self._inquiry_due_s = now_s + self._patience_s(now_s)
        return Action.PING

    def _inquire(self, inquiry: LeaderInquiry, now_s: float, *, is_repeatable: bool) -> Action:
        if not self._has_pinged:
            return self._ping(now_s)
        if inquiry.successor:
            self._inquiry_due_s = now_s + REPEAT_S
            return Action.LEAVE if is_repeatable else Action.WAIT
        self._inquiry_due_s = inf
        self.question = inquiry.next_question()
        return Action.ASK
