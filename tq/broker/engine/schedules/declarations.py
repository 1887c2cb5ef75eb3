"""Keeps the schedules that are declared in code in line with the connected workers. Leader only.

Declarations are not replicated: workers repeat them whenever they register. A schedule stays while its
App has no worker, so that its runs can make an autoscaler start one. If the App's workers no longer declare
it, it is retired, not deleted. Their next declaration revives it with its cursor, so its `missed` policy
covers the gap.
"""

from collections.abc import Callable, Iterable
from functools import partial
from typing import NamedTuple

from tq.broker.backend import ReplyCallback
from tq.broker.engine.commit.proposer import Proposer
from tq.broker.engine.schedules.change_log import ChangeLog
from tq.broker.machine.commands import PutSchedule, RetireSchedule
from tq.broker.machine.machine import Machine
from tq.broker.machine.schedules import Schedule, set_at_run_time
from tq.errors import BadRequest, LeaseLost, TqError
from tq.messages import Declared, DeclareSchedules, Reply, ScheduleSpec
from tq.telemetry.logs import get_logger

SETTLE_MS = 2_000
"""How long after a worker comes or goes the undeclared schedules are retired.

A worker declares its schedules just after it registers.
"""

_log = get_logger("broker")
type _Commands = dict[str, PutSchedule | RetireSchedule]
type _Errors = dict[str, TqError]
"""The errors that keep declared schedules from being stored, by schedule name."""


class _Declaration(NamedTuple):
    """The schedules that one worker declares. That of the most recently started worker sorts last."""

    started_ms: int
    session_id: bytes
    specs: dict[str, ScheduleSpec]


class Declarations:
    def __init__(
        self,
        machine: Machine,
        proposer: Proposer,
        now_ms: Callable[[], int],
        check: Callable[[ScheduleSpec], ScheduleSpec],
        changes: ChangeLog,
        expects_workers: Callable[[], bool],
    ) -> None:
        """Create the component.

        `check` returns the schedule to store, or raises the reason for rejecting it.
        """
        self._expects_workers = expects_workers
        self._check_schedule = check
        self._changes = changes
        self._sessions = machine.state.sessions
        self._groups = machine.state.groups
        self._table = machine.schedules
        self._proposer = proposer
        self._now_ms = now_ms
        self._by_session: dict[bytes, _Declaration] = {}
        self._by_name: dict[str, _Declaration] = {}
        """The declaration that decides each schedule. Its session may have closed; see `_wanted`."""
        self._app_types: dict[str, frozenset[str]] = {}
        """For each schedule, the task types of the worker that last declared it, which identify its App."""
        self._logged: dict[bytes, set[str]] = {}
        """The rejections that were logged per session. Workers repeat a rejected declaration."""
        self._known_sessions: set[bytes] = set()
        self._check_at_ms = 0

    def clear(self) -> None:
        self._by_session, self._by_name, self._logged = {}, {}, {}
        self._known_sessions, self._check_at_ms = set(), 0
        self._app_types = {}

    def is_declared(self, name: str) -> bool:
        """Whether a connected worker declares the schedule."""
        return self._wanted(name) is not None and not self._is_run_time(name)

    def declare(self, request: DeclareSchedules, on_reply: ReplyCallback) -> None:
        """Record a worker's schedules, and reply once those that differ are stored."""
        session = self._sessions.get(request.session_id)
        if session is None:
            on_reply(LeaseLost("only a worker with an open session can declare schedules; register first"))
            return
        specs, rejected = self._check(request.schedules)
        if rejected and not request.allows_partial:
            specs = {}  # the worker will submit all runs itself
        self._record(_Declaration(request.started_ms, request.session_id, specs))

        def on_stored(errors: _Errors) -> None:
            if failures := [each for each in errors.values() if not isinstance(each, BadRequest)]:
                on_reply(failures[0])
                return
            rejected.update(errors)
            self._log_rejections(request.session_id, session.worker_id, rejected)
            if rejected and not request.allows_partial:
                name, error = next(iter(rejected.items()))
                on_reply(type(error)(f"schedule {name!r}: {error.text}"))
            else:
                on_reply(Declared(tuple((name, error.text) for name, error in rejected.items())))

        self._propose(self._puts(specs), on_stored)

    def sweep(self) -> None:
        """Store the declared schedules and retire the others, shortly after the set of workers has
        changed.
        """
        if not self._table.records and not self._by_session:
            return
        if self._sessions.keys() != self._known_sessions:
            self._known_sessions = set(self._sessions)
            self._check_later()
        if not self._sessions:
            self._check_at_ms = 0  # nothing is retired, so that runs are submitted throughout a deploy
        if self._check_at_ms and self._expects_workers():  # their declarations are unknown
            self._check_at_ms = self._now_ms() + SETTLE_MS
        if 0 < self._check_at_ms <= self._now_ms():
            self._check_at_ms = 0
            self._reindex()
            self._app_types = {
                name: types
                for name, types in self._app_types.items()
                if name in self._table.records or name in self._by_name
            }
            undeclared: _Commands = {
                name: RetireSchedule(name)
                for name, each in self._table.records.items()
                if each.is_declared
                and not each.retired_ms
                and name not in self._by_name
                and self._has_app(each.spec)
            }
            self._propose(self._puts(self._by_name) | undeclared, self._on_checked)

    def _has_app(self, spec: ScheduleSpec) -> bool:
        """Whether a connected worker serves the schedule's task, or half of the other types of its App."""
        task_type, earlier = spec.task.task_type, self._app_types.get(spec.name)
        others = (earlier or frozenset()) - {task_type}
        return any(
            task_type in types or types == earlier or 2 * len(types & others) >= len(others) > 0
            for _, types in self._groups
        )

    def _on_checked(self, errors: _Errors) -> None:
        if errors:
            self._check_later()

    def _check_later(self) -> None:
        self._check_at_ms = self._check_at_ms or self._now_ms() + SETTLE_MS

    def _check(self, specs: Iterable[ScheduleSpec]) -> tuple[dict[str, ScheduleSpec], _Errors]:
        """Return the acceptable schedules, and why each other one is rejected."""
        accepted: dict[str, ScheduleSpec] = {}
        rejected: _Errors = {}
        for spec in specs:
            try:
                if self._is_run_time(spec.name):
                    rejected[spec.name] = set_at_run_time()
                else:
                    accepted[spec.name] = self._check_schedule(spec)
            except TqError as error:
                rejected[spec.name] = error
        return accepted, rejected

    def _is_run_time(self, name: str) -> bool:
        found = self._table.find(name)
        return found is not None and not found.is_declared

    def _log_rejections(self, session_id: bytes, worker_id: str, rejected: _Errors) -> None:
        for name in sorted(rejected.keys() - self._logged.get(session_id, set())):
            text = f"rejected the schedule {name!r} that {worker_id} declares: {rejected[name].text}"
            _log.warning("schedule_rejected", text, schedule=name, worker_id=worker_id)
        self._logged[session_id] = set(rejected)

    def _record(self, declaration: _Declaration) -> None:
        earlier = self._by_session.get(declaration.session_id)
        self._by_session[declaration.session_id] = declaration
        if earlier is None:
            self._index(declaration)
        elif earlier != declaration:
            self._reindex()
        self._check_later()  # a retirement may be in flight

    def _index(self, declaration: _Declaration) -> None:
        for name in declaration.specs:
            self._by_name[name] = max(self._by_name.get(name, declaration), declaration)
            if (session := self._sessions.get(self._by_name[name].session_id)) is not None:
                self._app_types[name] = session.group.task_types

    def _reindex(self) -> None:
        """Forget the sessions that have closed."""
        self._by_session = {key: each for key, each in self._by_session.items() if key in self._sessions}
        self._logged = {key: each for key, each in self._logged.items() if key in self._sessions}
        self._by_name = {}
        for declaration in self._by_session.values():
            self._index(declaration)

    def _wanted(self, name: str) -> ScheduleSpec | None:
        """The schedule as the most recently started worker declares it."""
        if name in self._by_name and self._by_name[name].session_id not in self._sessions:
            self._reindex()
        return self._by_name[name].specs[name] if name in self._by_name else None

    def _puts(self, names: Iterable[str]) -> _Commands:
        puts: _Commands = {}
        for name in names:
            spec, found = self._wanted(name), self._table.find(name)
            if spec is not None and not self._is_run_time(name) and (found is None or found.spec != spec):
                puts[name] = PutSchedule(spec, is_declared=True)
        return puts

    def _propose(self, commands: _Commands, done: Callable[[_Errors], None]) -> None:
        replies: dict[str, Reply | TqError] = {}

        def on_applied(name: str, old: Schedule | None, reply: Reply | TqError) -> None:
            replies[name] = reply
            if old is not None and not isinstance(reply, TqError):
                self._log_change(old.spec, commands[name])
            if len(replies) == len(commands):
                done({key: each for key, each in replies.items() if isinstance(each, TqError)})

        if not commands:
            done({})
        for name, command in commands.items():
            self._proposer.add(command, partial(on_applied, name, self._table.find(name)))

    def _log_change(self, old: ScheduleSpec, command: PutSchedule | RetireSchedule) -> None:
        if isinstance(command, RetireSchedule):
            self._changes.retired(old.name)
            return
        declaration = self._by_name.get(old.name)
        session = None if declaration is None else self._sessions.get(declaration.session_id)
        self._changes.replaced(old, command.spec, f"worker {session.worker_id}" if session else "a worker")
