"""Decides whom to ask whether a silent node has been replaced as leader, and judges the answers. No I/O.

To ask is to connect, because a cluster node's WELCOME names the leader that it hears. `silence.py` states the
rules, and decides when to ask.
"""

from collections import deque
from typing import NamedTuple

from tq.dialling.routes import Dial, Failure
from tq.protocol.events import Welcomed

PATIENCE_S = 0.4
"""How long a node may be silent before a ping, and again before other nodes are asked who leads.

Together the two last about one election.
"""
PATIENCE_S_MAX = 3.2
FALSE_ALARM_MEMORY_S = 60.0
PAUSE_S = 0.05
"""The pause before asking again, after the first answer that names no leader."""
PAUSE_S_MAX = 0.8
REACH_S = 0.25
"""The first TCP timeout of a connection that asks who leads. The whole attempt gets twice that."""
REACH_S_MAX = 1.0


class Question(NamedTuple):
    """A connection attempt whose only purpose is to read from the WELCOME who leads."""

    dial: Dial
    timeout_s: float


class LeaderInquiry:
    """Asks a cluster's other nodes who leads, when the node of one connection has fallen silent."""

    def __init__(self, own: Dial, welcome: Welcomed) -> None:
        """Start an inquiry. own, welcome: the attempt that opened the connection, and the node's answer."""
        self._own = own
        self._welcome = welcome
        # The only address may lead to other nodes too.
        self._routes = deque([each for each in own.listed if each.address != own.address] or own.listed)
        self._patience_s = PATIENCE_S
        self._patient_until_s = 0.0
        self.begin()

    @classmethod
    def of(cls, own: Dial, welcome: Welcomed) -> LeaderInquiry | None:
        """Create an inquiry, or return None if there is nobody to ask, or the node is a single broker."""
        return cls(own, welcome) if own.listed and welcome.is_cluster else None

    def patience_s(self, now_s: float) -> float:
        return self._patience_s if now_s < self._patient_until_s else PATIENCE_S

    def begin(self) -> None:
        """Start over for a new silence, forgetting the earlier answers."""
        self.successor = ""
        """Where to find the new leader, once an answer has named one."""
        self._pause_s = PAUSE_S
        self._reach_s = REACH_S
        self._late_count = 0

    def next_question(self) -> Question:
        route = self._routes[0]
        if self._own.reached is not None:
            route.demote(self._own.reached)
        return Question(Dial(route, self._reach_s), 2 * self._reach_s)

    def judge(self, dial: Dial, answer: Welcomed | None, now_s: float) -> float:
        """Record another node's answer about who leads, and return the pause before the next step."""
        if answer is None:
            return self._note_failure(dial)
        self._late_count = 0
        if not answer.leader:  # an election has begun, or the node is cut off
            self._move_on(dial)
            return self._next_pause_s()
        if answer.term > self._welcome.term and answer.leader != self._welcome.address:
            # One of several addresses is surely in reach. The only one may pick the silent node next time.
            is_found = answer.leader == answer.address and len(self._own.listed) > 1
            self.successor = str(dial.address) if is_found else answer.leader
            return 0.0
        self._patience_s = min(2 * self.patience_s(now_s), PATIENCE_S_MAX)
        self._patient_until_s = now_s + FALSE_ALARM_MEMORY_S
        return self._patience_s

    def _note_failure(self, dial: Dial) -> float:
        self._move_on(dial)
        is_silent = dial.failure is Failure.SILENT
        if is_silent or dial.reached is not None:
            self._late_count += 1
        if self._late_count > len(self._routes):  # a slow link is then likelier than so many lost hosts
            self._late_count = 0
            self._reach_s = min(2 * self._reach_s, REACH_S_MAX)
        return 0.0 if is_silent else self._next_pause_s()

    def _move_on(self, dial: Dial) -> None:
        self._routes.rotate(-1)
        if dial.reached is not None:
            dial.route.demote(dial.reached)

    def _next_pause_s(self) -> float:
        pause_s = self._pause_s
        self._pause_s = min(2 * pause_s, PAUSE_S_MAX)
        return pause_s
