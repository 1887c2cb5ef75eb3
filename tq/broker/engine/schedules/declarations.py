"""Keeps the schedules that are declared in code in line with the connected workers. Leader only.

Declarations are not replicated: workers repeat them whenever they register. A schedule that none of the
workers declares is retired, not deleted. If its workers were only stopped or slow to reconnect, their next
declaration revives it with its cursor, so its `missed` policy covers the gap.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from tq.broker.backend import ReplyCallback
from tq.broker.engine.proposer import Proposer
from tq.broker.machine.commands import PutSchedule, RetireSchedule
from tq.broker.machine.machine import Machine
from tq.errors import TqError
from tq.messages import DeclareSchedules, Done, Reply, ScheduleSpec

SETTLE_MS = 2_000
"""How long after a worker comes or goes schedules are retired. A worker declares just after it registers."""


class Declarations:
    def __init__(self, machine: Machine, proposer: Proposer, now_ms: Callable[[], int]) -> None:
        self._sessions = machine.state.sessions
        self._table = machine.schedules
        self._proposer = proposer
        self._now_ms = now_ms
        self._by_session: dict[bytes, DeclareSchedules] = {}
        self._known_sessions: set[bytes] = set()
        self._check_at_ms = 0

    def clear(self) -> None:
        self._by_session, self._known_sessions, self._check_at_ms = {}, set(), 0

    def is_declared(self, name: str) -> bool:
        """Whether a connected worker declares the schedule."""
        return name in self._wanted()

    def declare(self, request: DeclareSchedules, on_reply: ReplyCallback) -> None:
        """Record a worker's schedules, and answer once those that differ are stored."""
        wanted = {spec.name: spec for spec in request.schedules}
        if request.session_id in self._sessions:
            self._by_session[request.session_id] = request
            wanted = self._wanted()
            # A retirement may be in flight, so compare again later.
            self._check_at_ms = self._check_at_ms or self._now_ms() + SETTLE_MS
        self._propose(self._puts(wanted[spec.name] for spec in request.schedules), on_reply)

    def sweep(self) -> None:
        """The leader's periodic job. It reads the schedules only after the set of workers has changed."""
        if not self._table.records and not self._by_session:
            return
        if self._sessions.keys() != self._known_sessions:
            self._known_sessions = set(self._sessions)
            self._by_session = {key: each for key, each in self._by_session.items() if key in self._sessions}
            # Without workers nothing is retired, so that runs are submitted throughout a deploy.
            self._check_at_ms = (self._check_at_ms or self._now_ms() + SETTLE_MS) if self._sessions else 0
        if 0 < self._check_at_ms <= self._now_ms():
            self._check_at_ms = 0
            wanted = self._wanted()
            undeclared = [
                RetireSchedule(name)
                for name, each in self._table.records.items()
                if each.is_declared and not each.retired_ms and name not in wanted
            ]
            self._propose([*self._puts(wanted.values()), *undeclared], self._on_checked)

    def _on_checked(self, reply: Reply | TqError) -> None:
        if isinstance(reply, TqError):
            self._known_sessions = set()  # check again

    def _wanted(self) -> dict[str, ScheduleSpec]:
        """Each schedule as the most recently started worker declares it."""
        connected = [each for key, each in self._by_session.items() if key in self._sessions]
        connected.sort(key=lambda each: (each.started_ms, each.session_id))
        return {spec.name: spec for each in connected for spec in each.schedules}

    def _puts(self, specs: Iterable[ScheduleSpec]) -> list[PutSchedule | RetireSchedule]:
        return [
            PutSchedule(spec, is_declared=True)
            for spec in specs
            if (found := self._table.find(spec.name)) is None or not found.is_declared or found.spec != spec
        ]

    def _propose(self, commands: list[PutSchedule | RetireSchedule], on_reply: ReplyCallback) -> None:
        """Answer with the first error, or Done."""
        replies: list[Reply | TqError] = []

        def on_applied(reply: Reply | TqError) -> None:
            replies.append(reply)
            if len(replies) == len(commands):
                on_reply(next((each for each in replies if isinstance(each, TqError)), Done()))

        if not commands:
            on_reply(Done())
        for command in commands:
            self._proposer.add(command, on_applied)
