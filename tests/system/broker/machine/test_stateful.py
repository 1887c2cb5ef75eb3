"""Compares the machine with the model under random commands, entry boundaries and restarts."""

from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, rule

from tests.unit.broker.machine.harness import Broker, Node, describe_result
from tests.unit.broker.machine.model import Model
from tq.broker.machine.commands import (
    CancelTask,
    ChangeCapacity,
    ChangeTask,
    ClaimTasks,
    CloseSession,
    Command,
    DeleteTasks,
    DrainSessions,
    ExtendLeases,
    ImportTasks,
    OpenSession,
    RaiseVersion,
    ReleaseLeases,
    ReplayTask,
    RetryTask,
    SetPause,
    SettleTasks,
    SubmitTasks,
    Tick,
)
from tq.broker.machine.effects import ApplyResult, DeliverTasks
from tq.broker.machine.parking import can_resume, parking_of
from tq.broker.machine.records import ALONE, RESERVED
from tq.broker.machine.versions import SUPPORTED_VERSION
from tq.errors import InvalidStatus, LeaseLost, TaskNotFound, WorkerNotFound
from tq.messages import Changed, Done, Drained, Purged, Registered, Settled, SettleItem, Submitted, TaskRef
from tq.model.ids import to_text
from tq.model.retry import CUSTOM, EXPONENTIAL, FIXED, LINEAR, RetryPolicy
from tq.model.task import COMPLETED, ENDED_STATES, EXPIRED, PENDING, SCHEDULED, Cause, EndedTask, TaskSpec

IDS = [bytes([number]) * 16 for number in range(1, 17)]
SESSIONS = [bytes([number]) * 16 for number in range(201, 205)]
QUEUES, TYPES, KEYS = ("mail", "bulk"), ("send", "pack"), ("k1", "k2")
CODES = ("old", "new", "")
MOMENTS = (0, 1, 1_500, 60_000)
FEATURES = ("schedule", "delay", "expiry", "policy", "unique", "depends", "depends")
POLICIES = (
    None,
    RetryPolicy(FIXED, 0),
    RetryPolicy(LINEAR, 700, jitter_permille=0),
    RetryPolicy(EXPONENTIAL, 500, 3000, 4000),
    RetryPolicy(CUSTOM, delays_ms=(1, 2_000)),
)
STEPS = (
    *("submit",) * 8,
    *("submit_plain",) * 3,
    *("settle",) * 8,
    *("pass_time",) * 5,
    *("change", "crash", "park") * 5,
    *("cancel", "retry", "forget", "import_tasks", "reopen", "extend", "replay", "kill") * 2,
    *("close", "release", "resize", "claim", "pause", "drain", "restart", "take_over"),
)
"""Step names, repeated by weight."""
ids = st.sampled_from(IDS)
sessions = st.sampled_from(SESSIONS)
subsets = st.sampled_from([QUEUES, QUEUES, QUEUES[:1], QUEUES[1:]])
type_subsets = st.sampled_from([TYPES, TYPES, TYPES[:1], TYPES[1:]])


class Comparison(RuleBasedStateMachine):
    """`commands` and `expected` accumulate until a step ends the entry."""

    def __init__(self) -> None:
        super().__init__()
        self.broker = Broker()
        self.model = Model()
        self.second: Node | None = None
        self.commands: list[Command] = []
        self.expected: list[Any] = []
        self.again: dict[bytes, list[tuple[bytes, int]]] = {}
        self.leases: list[tuple[bytes, bytes, int]] = []
        """(session, task, token) of every lease ever"""

    def do(self, command: Command, expect: Callable[[], Any], ends: bool) -> None:
        """Give a command to the machine and the model. `ends` completes the entry."""
        self.model.clock_ms = max(self.model.clock_ms, self.broker.now_ms)
        self.commands.append(command)
        self.expected.append(expect())
        if ends:
            self.end_entry()

    def end_entry(self) -> None:
        if not self.commands:
            return
        outcome = self.broker.apply(*self.commands)
        if self.second is not None:
            index = len(self.broker.log)
            again = describe_result(self.second.apply(index, self.broker.now_ms, self.commands))
            assert again == describe_result(outcome), "a restored node says the same"
            assert self.second.machine.digest() == self.broker.machine.digest()
        for reply, expected, command in zip(outcome.replies, self.expected, self.commands, strict=True):
            assert _in_short(reply, command) == expected
        self.commands, self.expected = [], []
        self.compare(outcome)

    def compare(self, outcome: ApplyResult) -> None:
        model, state = self.model, self.broker.machine.state
        model.review_reserved()
        self.follow_parked(outcome)
        for live in outcome.ended:
            task = model.tasks.get(live.task_id)
            if task is not None and live.state == EXPIRED and task.state == PENDING and live.seq:
                assert model.overdue(task), "expired before it could be leased"
                model.end(task, EXPIRED)
        self.compare_leases(outcome)
        self.check_parked()
        assert {
            task_id for task_id, task in model.tasks.items() if task.state < COMPLETED
        } == state.live_tasks.keys()
        for task_id, task in model.tasks.items():
            head_or_record = state.live_tasks.get(task_id) or self.broker.node.rows.get(task_id)
            assert head_or_record is not None and head_or_record.state == task.state
            assert list(head_or_record.counters or [0] * 6) == task.counts
            assert head_or_record.attempts == task.attempts
        for live in state.live_tasks.values():
            assert live.due_ms == (
                0 if model.tasks[live.task_id].state not in (1, 5) else model.tasks[live.task_id].due_ms
            )
            assert live.policy.priority == model.tasks[live.task_id].spec.priority
            assert self.broker.machine.wait_reason(live)
            assert (parking_of(live) is not None) == bool(model.tasks[live.task_id].parked_by)
        assert set(state.unique) == set(model.keys)
        for session_id, worker in model.workers.items():
            session = state.sessions[session_id]
            assert sorted(worker.slots) == sorted([*session.held.items(), *session.revoked])
            assert session.credit == worker.credit

    def follow_parked(self, outcome: ApplyResult) -> None:
        """The machine chooses when a parked task leaves its backoff for other code, or is put back."""
        for live in outcome.changed:
            task = self.model.tasks.get(live.task_id)
            if task is None or not task.parked_by:
                continue
            if task.state == SCHEDULED and live.due_ms != task.due_ms:
                assert self.model.other_code(task), "only other code ends a backoff"
                task.state = PENDING
            if task.state == PENDING and live.state == SCHEDULED:
                assert self.model.other_code(task), "a task is put back only for other code"
                self.model.back_off(task)

    def check_parked(self) -> None:
        model, due_ms = self.model, self.broker.machine.next_due_ms()
        for task in model.tasks.values():
            if task.parked_by and task.state == SCHEDULED and due_ms is not None and due_ms > model.clock_ms:
                workers = [model.workers[one] for one in model.other_code(task) if model.room(one)]
                assert all(len(one.slots) >= one.capacity for one in workers), "other code gets it at once"

    def compare_leases(self, outcome: ApplyResult) -> None:
        model, token = self.model, len(self.broker.log)
        got: dict[bytes, list[bytes]] = {}
        again: dict[bytes, list[tuple[bytes, int]]] = {}
        solos = [live for live in outcome.changed if live.lease and live.lease.token == token]
        solos = [live for live in solos if live.lease.mode in (RESERVED, ALONE)]
        for effect in outcome.effects:
            if not isinstance(effect, DeliverTasks):
                continue
            for live in effect.tasks:
                assert live.lease is not None and live.lease.session_id == effect.session_id
                if live.lease.token == token:
                    if live not in solos:
                        model.lease(effect.session_id, live.task_id, token, live.lease.mode)
                    got.setdefault(effect.session_id, []).append(live.task_id)
                    self.leases.append((effect.session_id, live.task_id, token))
                else:
                    again.setdefault(effect.session_id, []).append((live.task_id, live.lease.token))
        for live in solos:  # nothing is leased after one, since all sessions share a process
            model.lease(live.lease.session_id, live.task_id, token, live.lease.mode)
        for session_id, task_id, started_token in model.started:
            self.again[session_id] = sorted({*self.again.get(session_id, ()), (task_id, started_token)})
            self.leases.append((session_id, task_id, started_token))
        model.started = []
        for session_id, task_ids in got.items():
            ranks = [model.tasks[task_id].rank for task_id in task_ids if not model.tasks[task_id].parked_by]
            assert ranks == sorted(ranks), "best first"
            left = [task.rank for task in model.can_take(session_id)]
            assert not (left and ranks) or min(left) > max(ranks), "nothing better is left behind"
        for session_id in model.workers:
            assert not (model.room(session_id) and model.can_take(session_id)), (
                "no idle slot beside a ready task"
            )
        due = {
            session_id: sorted(one for one in missed if model.holds(session_id, *one))
            for session_id, missed in self.again.items()
        }
        assert {session_id: sorted(one) for session_id, one in again.items()} == {
            k: v for k, v in due.items() if v
        }
        self.again = {}

    # ------------------------------------------------------------ rules

    @initialize(
        capacities=st.lists(st.integers(1, 3), min_size=1, max_size=2),
        version=st.integers(1, SUPPORTED_VERSION) | st.just(SUPPORTED_VERSION),
    )
    def workers(self, capacities: list[int], version: int) -> None:
        self.model.version = version
        self.do(RaiseVersion(version), lambda: None, True)
        for session_id, capacity, code in zip(SESSIONS, capacities, CODES, strict=False):
            self.open_session(session_id, QUEUES, TYPES, capacity, (), code, True)

    @rule(data=st.data(), name=st.sampled_from(STEPS), ends=st.sampled_from((True, True, False)))
    def step(self, data: st.DataObject, name: str, ends: bool) -> None:
        """A single rule, so that the steps can be weighted."""
        getattr(self, name)(data, ends)

    def submit(self, data: st.DataObject, ends: bool) -> None:
        specs = tuple(self.draw_spec(data) for _ in range(data.draw(st.integers(1, 3))))
        self.do(SubmitTasks(specs), lambda: self.model.submit(specs), ends)

    def submit_plain(self, data: st.DataObject, ends: bool) -> None:
        specs = tuple(TaskSpec(data.draw(ids), TYPES[0], queue=QUEUES[0]) for _ in range(2))
        self.do(SubmitTasks(specs), lambda: self.model.submit(specs), ends)

    def draw_spec(self, data: st.DataObject) -> TaskSpec:
        """Draw a task with at most two optional features, since draws dominate the run time."""
        spec = TaskSpec(
            data.draw(ids),
            data.draw(st.sampled_from(TYPES)),
            queue=data.draw(st.sampled_from(QUEUES)),
            priority=data.draw(st.sampled_from((0, 150, 150, 255))),
            max_retries=data.draw(st.integers(0, 1)),
        )
        for feature in data.draw(st.lists(st.sampled_from(FEATURES), max_size=2)):
            ms = data.draw(st.sampled_from(MOMENTS))
            match feature:
                case "schedule":
                    spec = spec._replace(schedule_at_ms=self.broker.now_ms - 500 + ms)
                case "delay":
                    spec = spec._replace(delay_ms=ms)
                case "expiry":
                    spec = spec._replace(expires_at_ms=self.broker.now_ms - 500 + ms)
                case "policy":
                    policy = data.draw(st.sampled_from(POLICIES))
                    spec = spec._replace(retry=policy, timeout_ms=1_000, metadata={"a": "b"})
                case "unique":
                    spec = spec._replace(unique_key=data.draw(st.sampled_from(KEYS)), unique_ttl_ms=ms)
                case _:
                    spec = spec._replace(dependencies=tuple(data.draw(st.lists(ids, max_size=2))))
        return spec

    def reopen(self, data: st.DataObject, ends: bool) -> None:
        known = [(task_id, token) for _, task_id, token in self.leases[-12:]]
        holds = data.draw(st.lists(st.sampled_from(known), max_size=4, unique=True)) if known else []
        served = data.draw(subsets), data.draw(type_subsets)
        capacity, code = data.draw(st.integers(0, 3)), data.draw(st.sampled_from(CODES))
        self.open_session(data.draw(sessions), *served, capacity, tuple(holds), code, ends)

    def open_session(
        self,
        session_id: bytes,
        queues: tuple[str, ...],
        types: tuple[str, ...],
        capacity: int,
        holds: tuple[tuple[bytes, int], ...],
        code: str,
        ends: bool,
    ) -> None:
        def expect() -> object:
            opened = self.model.open(session_id, queues, types, capacity, list(holds), code)
            lost, self.again[session_id] = opened
            return lost

        command = OpenSession(session_id, "w", queues, types, capacity, holds, "host", 1, "1.0", code=code)
        self.do(command, expect, ends)

    def close(self, data: st.DataObject, ends: bool) -> None:
        session_id = data.draw(sessions)
        cause = int(data.draw(st.sampled_from((Cause.RELEASED, Cause.LEASE_LOST, Cause.CRASH))))
        self.do(CloseSession(session_id, cause), lambda: self.model.close(session_id, cause), ends)

    def release(self, data: st.DataObject, ends: bool) -> None:
        cause = int(data.draw(st.sampled_from((Cause.RELEASED, Cause.LEASE_LOST))))
        command = ReleaseLeases(data.draw(sessions), cause, data.draw(st.integers(1, 3)))
        self.do(command, lambda: self.model.release(*command), ends)

    def resize(self, data: st.DataObject, ends: bool) -> None:
        session_id, capacity = data.draw(sessions), data.draw(st.integers(0, 4))
        expect = partial(self.set_on_worker, session_id, "capacity", capacity)
        self.do(ChangeCapacity(session_id, capacity), expect, ends)

    def drain(self, data: st.DataObject, ends: bool) -> None:
        session_id = data.draw(sessions)
        self.do(
            DrainSessions(to_text(session_id)),
            partial(self.set_on_worker, session_id, "draining", True),
            ends,
        )

    def kill(self, data: st.DataObject, ends: bool) -> None:
        """A worker begins to drain, and may be killed at once."""
        session_id = data.draw(sessions)
        self.do(ChangeCapacity(session_id, 0, True), partial(self.model.begin_exit, session_id), ends)
        if data.draw(st.booleans()):
            command = CloseSession(session_id, int(Cause.LEASE_LOST))
            self.do(command, partial(self.model.close, *command), ends)

    def claim(self, data: st.DataObject, ends: bool) -> None:
        session_id, credit = data.draw(sessions), data.draw(st.integers(0, 2))
        self.do(
            ClaimTasks(session_id, credit), partial(self.set_on_worker, session_id, "credit", credit), ends
        )

    def set_on_worker(self, session_id: bytes, name: str, value: int) -> bool:
        if session_id in self.model.workers:
            setattr(self.model.workers[session_id], name, value)
        return session_id in self.model.workers

    def settle(self, data: st.DataObject, ends: bool) -> None:
        """Settle mostly current leases, and sometimes stale or duplicate ones."""
        held = [one for one in self.leases if self.model.holds(*one)]
        is_fresh = data.draw(st.integers(0, 4)) > 0
        among = held if held and is_fresh else self.leases[-8:]
        if not among:
            return
        chosen = data.draw(st.lists(st.sampled_from(among), min_size=1, max_size=3))
        delay = data.draw(st.sampled_from((-1, -1, 0, 800)))
        causes = st.sampled_from((0, 0, 0, *map(int, Cause)))
        session_id = chosen[0][0]
        items = [(task_id, token, data.draw(causes), delay) for _, task_id, token in chosen]
        command = SettleTasks(
            session_id, tuple(SettleItem(one[0], one[1], one[2], b"r", "it broke", one[3]) for one in items)
        )
        self.do(command, lambda: self.model.settle(session_id, items), ends)

    def crash(self, data: st.DataObject, ends: bool) -> None:
        """Crash the latest running task up to twice, so that last attempts are common."""
        self.crash_once(data, True)
        self.crash_once(data, ends)

    def crash_once(self, data: st.DataObject, ends: bool) -> None:
        if held := [one for one in self.leases if self.model.holds(*one)]:
            session_id, task_id, token = held[-1]
            cause = int(data.draw(st.sampled_from((Cause.CRASH, Cause.LEASE_LOST))))
            command = SettleTasks(session_id, (SettleItem(task_id, token, cause),))
            self.do(command, lambda: self.model.settle(session_id, [(task_id, token, cause, -1)]), ends)

    def park(self, data: st.DataObject, ends: bool) -> None:
        if held := [one for one in self.leases if self.model.holds(*one)]:
            session_id, task_id, token = data.draw(st.sampled_from(held))
            cause = int(data.draw(st.sampled_from(Cause)))
            command = SettleTasks(session_id, (SettleItem(task_id, token, cause, park_reason="no fit"),))
            self.do(command, lambda: self.model.park(session_id, task_id, token, cause), ends)

    def replay(self, data: st.DataObject, ends: bool) -> None:
        task_id = data.draw(st.sampled_from([*self.model.tasks, IDS[0]]))
        self.do(ReplayTask(task_id), lambda: self.model.replay(task_id), ends)

    def extend(self, data: st.DataObject, ends: bool) -> None:
        if self.leases:
            session_id, task_id, token = data.draw(st.sampled_from(self.leases[-4:]))
            items = [(task_id, token, data.draw(st.sampled_from((0, 2_000, 50_000))))]
            self.do(
                ExtendLeases(session_id, tuple(items)), lambda: self.model.extend(session_id, items), ends
            )

    def cancel(self, data: st.DataObject, ends: bool) -> None:
        task_id, force = data.draw(ids), data.draw(st.booleans())
        self.do(CancelTask(task_id, force), lambda: self.model.cancel(task_id, force), ends)

    def change(self, data: st.DataObject, ends: bool) -> None:
        task_id = data.draw(st.sampled_from([*self.model.tasks, IDS[0]]))
        command = ChangeTask(
            task_id, data.draw(st.sampled_from((None, 0, 150, 255))), data.draw(st.booleans())
        )
        self.do(command, lambda: self.model.change(*command[:3]), ends)

    def retry(self, data: st.DataObject, ends: bool) -> None:
        task_id, max_retries = data.draw(ids), data.draw(st.integers(-1, 1))
        self.do(RetryTask(task_id, max_retries), lambda: self.model.retry(task_id, max_retries), ends)

    def forget(self, data: st.DataObject, ends: bool) -> None:
        task_ids = tuple(data.draw(st.lists(ids, min_size=1, max_size=6)))
        self.do(DeleteTasks(task_ids), lambda: self.model.forget(task_ids), ends)

    def import_tasks(self, data: st.DataObject, ends: bool) -> None:
        """Tasks that ended elsewhere."""
        tasks = tuple(
            EndedTask(
                data.draw(ids),
                TYPES[0],
                data.draw(st.sampled_from(ENDED_STATES)),
                queue=QUEUES[0],
                failures=data.draw(st.integers(0, 2)),
                error="no",
            )
            for _ in range(2)
        )
        self.do(ImportTasks(tasks), lambda: self.model.import_tasks(tasks), ends)

    def pause(self, data: st.DataObject, ends: bool) -> None:
        queue, paused = data.draw(st.sampled_from(QUEUES)), data.draw(st.integers(0, 2)) == 0
        self.do(SetPause(queue, paused, "why"), lambda: self.model.pause(queue, paused), ends)

    def pass_time(self, data: st.DataObject, ends: bool) -> None:
        """The wall clock moves, at times back; a tick may come at once or later."""
        self.end_entry()
        self.broker.now_ms += data.draw(st.sampled_from((1, 400, 2_000, 7_000, 100_000, -3_000)))
        if ends:
            self.do(Tick(), self.model.tick, True)
            due_ms = self.broker.machine.next_due_ms()
            is_resuming = can_resume(self.broker.machine.state)
            assert due_ms is None or due_ms > self.model.clock_ms or is_resuming, "a tick leaves nothing"

    def restart(self, data: st.DataObject, ends: bool) -> None:
        """A second node starts from the rows of the first and follows the log from here on."""
        self.end_entry()
        self.second = self.broker.node.restart()

    def take_over(self, data: st.DataObject, ends: bool) -> None:
        """Continue on the restored node."""
        self.end_entry()
        if self.second is not None:
            self.broker.node, self.second = self.second, None

    def teardown(self) -> None:
        if len(self.commands) != len(self.expected):
            return  # a rule has failed half-way, and is reported as it is
        self.end_entry()
        replayed = self.broker.replay()
        assert replayed.machine.digest() == self.broker.machine.digest()
        assert replayed.rows.tables == self.broker.node.rows.tables
        self.broker.node.restart()


def _in_short(reply: Any, command: Command) -> Any:
    """A reply as the model gives it."""
    match reply:
        case Submitted():
            assert isinstance(command, SubmitTasks)
            names = {one.position: one.task_id for one in reply.existing}
            return [
                (names.get(position, spec.task_id), reply.states[position])
                for position, spec in enumerate(command.tasks)
            ]
        case Registered():
            return list(reply.lost)
        case Settled():
            return list(reply.codes)
        case Purged():
            return reply.purged
        case Changed():
            return reply.done
        case TaskRef():
            return "done"
        case TaskNotFound():
            return "unknown"
        case InvalidStatus():
            return "not now"
        case Done():
            return True if isinstance(command, ChangeCapacity | ClaimTasks) else None
        case Drained():
            return True
        case LeaseLost() | WorkerNotFound():
            return False
        case _:
            return None


TestComparison = pytest.mark.timeout(600)(Comparison.TestCase)
TestComparison.settings = settings(
    max_examples=50,
    stateful_step_count=40,
    deadline=None,
    print_blob=True,
    suppress_health_check=list(HealthCheck),
)
