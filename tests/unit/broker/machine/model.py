"""A naive reference model. It does not choose workers; `lease` checks that the machine's choice is valid."""

from dataclasses import dataclass, field

from tq.broker.machine.isolation import RESERVED_MS
from tq.broker.machine.records import ALONE, BESIDE, ISOLATED, RESERVED, STARTED
from tq.model.retry import DEFAULT_RETRY, delay_ms
from tq.model.task import (
    BLOCKED,
    CANCELLED,
    COMPLETED,
    CRASH_LIMIT,
    DEAD_LETTER,
    DRAIN_KILLS_MAX,
    EXPIRED,
    IN_PROGRESS,
    PENDING,
    RETRYING,
    SCHEDULED,
    Cause,
    EndedTask,
    TaskSpec,
    lease_ms,
)

FIELD = {
    Cause.ERROR: 0,
    Cause.FATAL: 0,
    Cause.TIMEOUT: 1,
    Cause.CRASH: 2,
    Cause.LEASE_LOST: 3,
    Cause.RELEASED: 4,
}
FIELD[Cause.SNOOZED] = 5


@dataclass
class Task:
    spec: TaskSpec
    born: int
    max_retries: int
    schedule_ms: int
    expires_ms: int
    waits_for: list[bytes]
    unique_key: str
    state: int = PENDING
    place: int = 0
    due_ms: int = 0
    attempts: int = 0
    counts: list[int] = field(default_factory=lambda: [0] * 6)
    lease: tuple[bytes, int, int] | None = None
    """session, token, deadline"""
    mode: int = STARTED
    parked_by: tuple[str, ...] = ()
    """The codes that have parked it since a run last ended otherwise."""
    backoffs: int = 0
    drain_kills: int = 0

    @property
    def crashes(self) -> int:
        return self.counts[2] + self.counts[3]

    def is_in(self, *modes: int) -> bool:
        return self.lease is not None and self.mode in modes

    @property
    def rank(self) -> tuple[int, int]:
        return -self.spec.priority, self.place


@dataclass
class Worker:
    queues: tuple[str, ...]
    types: tuple[str, ...]
    capacity: int
    credit: int = 0
    draining: bool = False
    slots: list[tuple[bytes, int]] = field(default_factory=list)
    """(task, token) of every unsettled lease, including revoked ones"""
    code: str = ""
    is_exiting: bool = False


class Model:
    """All its workers are sessions of one process."""

    def __init__(self) -> None:
        self.version = 1
        self.started: list[tuple[bytes, bytes, int]] = []
        """(session, task, token) of the reserved leases that are now to be delivered"""
        self.clock_ms = 0
        self.ticket = 0
        self.tasks: dict[bytes, Task] = {}
        self.workers: dict[bytes, Worker] = {}
        self.keys: dict[str, tuple[bytes, int]] = {}
        self.paused: list[str] = []

    def next_ticket(self) -> int:
        self.ticket += 1
        return self.ticket

    def live(self, task_id: bytes) -> bool:
        return task_id in self.tasks and self.tasks[task_id].state < COMPLETED

    # ------------------------------------------------------------ submitting

    def submit(self, specs: tuple[TaskSpec, ...]) -> list[tuple[bytes, int]] | None:
        """(id, state) for each; None = refused."""
        known = set(self.tasks)
        for spec in specs:
            if spec.task_id not in self.tasks and not known.issuperset(spec.dependencies):
                return None
            known.add(spec.task_id)
        alias: dict[bytes, bytes] = {}
        answers = []
        for spec in specs:
            task_id = self.same(spec)
            if task_id not in self.tasks:
                dependencies = tuple(alias.get(one, one) for one in spec.dependencies)
                self.add(spec._replace(dependencies=dependencies))
            elif task_id != spec.task_id and self.version >= 8 and self.live(task_id):
                expiries = self.tasks[task_id].expires_ms, spec.expires_at_ms
                self.tasks[task_id].expires_ms = max(expiries) if all(expiries) else 0
            alias[spec.task_id] = task_id
            answers.append((task_id, self.tasks[task_id].state))
        return answers

    def same(self, spec: TaskSpec) -> bytes:
        is_merged = spec.task_id not in self.tasks and self.is_held(spec.unique_key)
        return self.keys[spec.unique_key][0] if is_merged else spec.task_id

    def is_held(self, key: str) -> bool:
        if key not in self.keys:
            return False
        holder, until_ms = self.keys[key]
        task = self.tasks[holder]
        is_dropped = self.version >= 8 and task.state in (CANCELLED, EXPIRED) and not task.attempts
        return self.live(holder) or (until_ms > self.clock_ms and not is_dropped)

    def add(self, spec: TaskSpec) -> None:
        schedule_ms = spec.schedule_at_ms or (self.clock_ms + spec.delay_ms if spec.delay_ms else 0)
        waits_for = [one for one in dict.fromkeys(spec.dependencies) if self.live(one)]
        ended = [self.tasks[one] for one in spec.dependencies if not self.live(one)]
        task = Task(
            spec,
            self.next_ticket(),
            spec.max_retries,
            schedule_ms,
            spec.expires_at_ms,
            waits_for,
            spec.unique_key,
        )
        self.tasks[spec.task_id] = task
        task.place = task.born
        if spec.unique_key:
            self.keys[spec.unique_key] = (
                spec.task_id,
                self.clock_ms + spec.unique_ttl_ms if spec.unique_ttl_ms else 0,
            )
        if waits_for:
            task.state = BLOCKED
        elif schedule_ms > self.clock_ms:
            task.state, task.due_ms = SCHEDULED, schedule_ms
        if any(one.state != COMPLETED for one in ended):
            self.end(task, DEAD_LETTER)
        elif 0 < task.expires_ms <= self.clock_ms:
            self.end(task, EXPIRED)

    # ------------------------------------------------------------ ends and hand-backs

    def end(self, task: Task, state: int) -> None:
        task.state, task.lease, task_id = state, None, task.spec.task_id
        task.parked_by, task.backoffs = (), 0
        if task.unique_key and self.keys[task.unique_key][1] <= self.clock_ms:
            del self.keys[task.unique_key]
        hanging = [one for one in self.tasks.values() if one.state == BLOCKED and task_id in one.waits_for]
        for other in sorted(hanging, key=lambda one: one.born):
            if other.state != BLOCKED:
                continue
            other.waits_for.remove(task_id)
            if state != COMPLETED:
                self.end(other, DEAD_LETTER)
            elif not other.waits_for and other.schedule_ms > self.clock_ms:
                other.state, other.due_ms = SCHEDULED, other.schedule_ms
            elif not other.waits_for:
                self.ready(other)

    def ready(self, task: Task) -> None:
        task.state, task.place = PENDING, self.next_ticket()

    def conclude(self, task: Task, cause: int, delay: int) -> None:
        if task.is_in(RESERVED):
            self.withdraw(task)
            return
        worker = self.holder(task)
        is_drain_kill = cause == Cause.LEASE_LOST and (worker.draining or worker.is_exiting)
        if is_drain_kill and self.version >= 5 and task.drain_kills < DRAIN_KILLS_MAX:
            task.drain_kills += 1
            cause, delay = Cause.RELEASED, 0
        may_be_innocent = cause == Cause.LEASE_LOST and task.is_in(BESIDE)
        task.lease, task.parked_by, task.backoffs = None, (), 0
        if cause in FIELD:
            task.counts[FIELD[Cause(cause)]] += 1
        errors, timeouts, crashes, lost, _, snoozes = task.counts
        policy = task.spec.retry or DEFAULT_RETRY
        if cause == Cause.DONE:
            self.end(task, COMPLETED)
        elif cause in (Cause.ERROR, Cause.TIMEOUT):
            if errors + timeouts > task.max_retries:
                self.end(task, DEAD_LETTER)
            else:
                wait = delay if delay >= 0 else delay_ms(policy, errors + timeouts, task.spec.task_id)
                task.state, task.due_ms = RETRYING, self.clock_ms + wait
        elif cause == Cause.FATAL or (
            cause in (Cause.CRASH, Cause.LEASE_LOST) and crashes + lost >= CRASH_LIMIT and not may_be_innocent
        ):
            self.end(task, DEAD_LETTER)
        elif cause == Cause.CANCELLED:
            self.end(task, CANCELLED)
        else:
            if cause == Cause.SNOOZED and delay < 0:
                delay = delay_ms(policy, snoozes, task.spec.task_id)
            if cause in (Cause.SNOOZED, Cause.RELEASED) and delay > 0:
                task.state, task.due_ms = SCHEDULED, self.clock_ms + delay
            else:
                task.state = PENDING

    # ------------------------------------------------------------ workers

    def holds(self, session: bytes, task_id: bytes, token: int) -> Task | None:
        task = self.tasks.get(task_id)
        ours = task is not None and task.lease is not None and task.lease[:2] == (session, token)
        return task if ours else None

    def open(
        self,
        session: bytes,
        queues: tuple[str, ...],
        types: tuple[str, ...],
        capacity: int,
        holds: list[tuple[bytes, int]],
        code: str,
    ) -> tuple[list[tuple[bytes, int]], list[tuple[bytes, int]]]:
        """Return (lost leases, leases to redeliver)."""
        before = self.workers.get(session, Worker(queues, types, capacity))
        kept = [one for one in before.slots if self.holds(session, *one)]
        self.workers[session] = Worker(
            queues, types, capacity, 0, before.draining, kept, code, before.is_exiting
        )
        for task_id, _ in set(kept) & set(holds):
            if self.tasks[task_id].is_in(ISOLATED):
                self.tasks[task_id].mode = STARTED
        missed = [one for one in kept if one not in holds and not self.tasks[one[0]].is_in(RESERVED)]
        return [one for one in holds if one not in kept], missed

    def close(self, session: bytes, cause: int) -> None:
        worker = self.workers.get(session)
        leases = [self.holds(session, *one) for one in worker.slots] if worker else []
        for task in sorted((one for one in leases if one), key=lambda one: one.place):
            self.conclude(task, cause, -1)
        self.workers.pop(session, None)

    def begin_exit(self, session: bytes) -> bool:
        if worker := self.workers.get(session):
            worker.capacity = 0
            worker.is_exiting |= self.version >= 5
        return worker is not None

    def release(self, session: bytes, cause: int, limit: int) -> None:
        if worker := self.workers.get(session):
            worker.capacity = worker.credit = 0
            held = sorted(one for one in worker.slots if self.holds(session, *one))
            held.sort(key=lambda one: self.tasks[one[0]].is_in(ISOLATED))
            self.settle(session, [(*one, cause, -1) for one in held[:limit]])

    def settle(self, session: bytes, items: list[tuple[bytes, int, int, int]]) -> list[int]:
        codes = []
        for task_id, token, cause, delay in items:
            task = self.holds(session, task_id, token)
            if session in self.workers and (task_id, token) in self.workers[session].slots:
                self.workers[session].slots.remove((task_id, token))
            if task:
                self.conclude(task, cause, delay)
            codes.append(0 if task else 1)
        return codes

    def extend(self, session: bytes, items: list[tuple[bytes, int, int]]) -> list[int]:
        tasks = [self.holds(session, task_id, token) for task_id, token, _ in items]
        for task, (_, token, ms) in zip(tasks, items, strict=True):
            if task:
                task.lease = (session, token, self.clock_ms + ms)
        return [0 if task else 1 for task in tasks]

    def room(self, session: bytes) -> int:
        worker = self.workers[session]
        if any(
            task.is_in(RESERVED, ALONE, BESIDE) or (task.is_in(ISOLATED) and self.holder(task) is worker)
            for task in self.tasks.values()
        ):
            return 0
        return 0 if worker.draining else max(0, worker.capacity - len(worker.slots)) + worker.credit

    def can_take(self, session: bytes) -> list[Task]:
        worker = self.workers[session]
        return [
            task
            for task in self.tasks.values()
            if task.state == PENDING
            and task.spec.queue in worker.queues
            and task.spec.task_type in worker.types
            and task.spec.queue not in self.paused
        ]

    def lease(self, session: bytes, task_id: bytes, token: int, mode: int) -> None:
        """The machine says this session got this task."""
        task, worker = self.tasks[task_id], self.workers[session]
        assert task in self.can_take(session), (
            "only a ready task of a type it serves, from a queue not paused"
        )
        assert self.room(session), "only into a free slot"
        assert worker.code not in task.parked_by or not self.other_code(task), "other code goes first"
        assert not self.overdue(task), "nothing starts after it has expired"
        if len(worker.slots) >= worker.capacity:
            worker.credit -= 1
        worker.slots.append((task_id, token))
        task.state, task.attempts = IN_PROGRESS, task.attempts + 1
        task.lease, task.mode = (session, token, self.clock_ms + lease_ms(task.spec.timeout_ms)), mode
        is_isolated = self.must_run_alone(task) and len(worker.slots) <= worker.capacity
        assert is_isolated == (mode in (RESERVED, ALONE)), "only a last attempt after crashes runs alone"
        if is_isolated:
            assert (mode == ALONE) == (self.count_leases() == 1), "it waits for the other tasks"
        if mode == RESERVED:
            task.lease = (session, token, self.clock_ms + (RESERVED_MS << task.crashes + 1 - CRASH_LIMIT))

    # ------------------------------------------------------------ parking

    def park(self, session: bytes, task_id: bytes, token: int, cause: int) -> list[int]:
        task = self.holds(session, task_id, token)
        if task is None or cause == Cause.DONE or self.version < 5:
            return self.settle(session, [(task_id, token, cause, -1)])
        self.withdraw(task)
        task.parked_by += (self.workers[session].code,)
        self.back_off(task)
        return [0]

    def back_off(self, task: Task) -> None:
        task.state, task.due_ms = SCHEDULED, self.clock_ms + min(1_000 * 2**task.backoffs, 3_600_000)
        task.backoffs += 1

    def other_code(self, task: Task) -> list[bytes]:
        """The sessions with slots that serve a task, and whose code has not parked it."""
        return [
            session
            for session, worker in self.workers.items()
            if task.spec.queue in worker.queues and task.spec.task_type in worker.types
            if worker.capacity and not worker.draining and worker.code not in task.parked_by
        ]

    def replay(self, task_id: bytes) -> str:
        if task_id not in self.tasks:
            return "unknown"
        task = self.tasks[task_id]
        if not (task.parked_by and task.state == SCHEDULED):
            return "not now"
        self.ready(task)
        return "done"

    # ------------------------------------------------------------ last attempts

    def must_run_alone(self, task: Task) -> bool:
        return self.version >= 3 and task.crashes + 1 >= CRASH_LIMIT

    def count_leases(self) -> int:
        return sum(len(worker.slots) for worker in self.workers.values())

    def holder(self, task: Task) -> Worker:
        assert task.lease is not None
        return self.workers[task.lease[0]]

    def withdraw(self, task: Task) -> None:
        assert task.lease is not None
        worker, slot = self.workers.get(task.lease[0]), (task.spec.task_id, task.lease[1])
        if worker is not None and slot in worker.slots:
            worker.slots.remove(slot)
        task.state, task.lease, task.attempts = PENDING, None, task.attempts - 1

    def start(self, task: Task) -> None:
        assert task.lease is not None
        if task.spec.queue in self.paused:
            self.withdraw(task)
            return
        session, token, _ = task.lease
        task.lease = (session, token, self.clock_ms + lease_ms(task.spec.timeout_ms))
        task.mode = ALONE if self.count_leases() == 1 else BESIDE
        self.started.append((session, task.spec.task_id, token))

    def review_reserved(self) -> None:
        for task in self.tasks.values():
            if task.is_in(RESERVED) and (self.holder(task).draining or not self.holder(task).capacity):
                self.withdraw(task)
            elif task.is_in(RESERVED) and self.count_leases() == 1:
                self.start(task)

    # ------------------------------------------------------------ operators and time

    def cancel(self, task_id: bytes, force: bool) -> str:
        if task_id not in self.tasks:
            return "unknown"
        task = self.tasks[task_id]
        if task.is_in(RESERVED):
            self.withdraw(task)
        if not self.live(task_id) or (task.state == IN_PROGRESS and not force):
            return "not now"
        self.end(task, CANCELLED)
        return "done"

    def change(self, task_id: bytes, priority: int | None, run_now: bool) -> str:
        if task_id not in self.tasks:
            return "unknown"
        task = self.tasks[task_id]
        if task.is_in(RESERVED):
            self.withdraw(task)
        if not self.live(task_id) or task.state == IN_PROGRESS or (run_now and task.state == BLOCKED):
            return "not now"
        if priority is not None:
            task.spec = task.spec._replace(priority=priority)
        if run_now and task.state != PENDING:
            task.schedule_ms = min(task.schedule_ms, self.clock_ms)
            self.ready(task)
        return "done"

    def retry(self, task_id: bytes, max_retries: int) -> str:
        if task_id not in self.tasks:
            return "unknown"
        task = self.tasks[task_id]
        before = [self.tasks[one] for one in task.spec.dependencies if one in self.tasks]
        # A dependency that was purged and submitted anew is another task than the one this waited for.
        before = [one for one in before if one.born < task.born]
        if task.state not in (DEAD_LETTER, CANCELLED) or any(one.state > COMPLETED for one in before):
            return "not now"
        if self.is_held(task.unique_key) and self.keys[task.unique_key][0] != task_id:
            return "not now"
        task.counts, task.drain_kills = [0] * 6, 0
        task.max_retries = task.max_retries if max_retries < 0 else max_retries
        keeps_time = self.version >= 8 and task.spec.dependencies and task.schedule_ms > self.clock_ms
        task.schedule_ms, task.expires_ms = task.schedule_ms if keeps_time else 0, 0
        if task.unique_key and self.keys.get(task.unique_key, (b"", 0))[0] != task_id:
            self.keys[task.unique_key] = (task_id, 0)
        self.ready(task)
        task.waits_for = list(dict.fromkeys(one.spec.task_id for one in before if one.state < COMPLETED))
        if task.waits_for:
            task.state = BLOCKED
        elif keeps_time:
            task.state, task.due_ms = SCHEDULED, task.schedule_ms
        return "done"

    def forget(self, task_ids: tuple[bytes, ...]) -> int:
        gone = [one for one in dict.fromkeys(task_ids) if one in self.tasks and not self.live(one)]
        for task_id in gone:
            del self.tasks[task_id]
            self.keys = {key: one for key, one in self.keys.items() if one[0] != task_id}
        return len(gone)

    def import_tasks(self, tasks: tuple[EndedTask, ...]) -> int:
        fresh = {one.task_id: one for one in reversed(tasks) if one.task_id not in self.tasks}
        for one in fresh.values():
            spec = TaskSpec(one.task_id, one.task_type, queue=one.queue, priority=one.priority)
            task = Task(spec, self.next_ticket(), one.max_retries, 0, 0, [], "", state=one.state)
            task.attempts, task.counts[0] = one.failures + (one.state == COMPLETED), one.failures
            self.tasks[one.task_id] = task
        return len(fresh)

    def pause(self, queue: str, paused: bool) -> None:
        self.paused = [one for one in self.paused if one != queue] + [queue] * paused

    def overdue(self, task: Task) -> bool:
        return 0 < task.expires_ms <= self.clock_ms and not task.attempts and task.state < COMPLETED

    def tick(self) -> None:
        leased = [one for one in self.tasks.values() if one.lease]
        for task in sorted(leased, key=lambda one: (one.lease[2] // 1000, one.born) if one.lease else (0, 0)):
            if task.lease and (task.lease[2] // 1000 + 1) * 1000 <= self.clock_ms:
                if task.is_in(RESERVED):
                    self.start(task)
                else:
                    self.conclude(task, Cause.TIMEOUT, -1)
        due = [
            (one.due_ms, one.born, 0, one)
            for one in self.tasks.values()
            if one.state in (SCHEDULED, RETRYING)
        ]
        due += [(one.expires_ms, one.born, 1, one) for one in self.tasks.values() if self.overdue(one)]
        for when_ms, _, is_expiry, task in sorted(due, key=lambda one: one[:3]):
            if is_expiry and self.overdue(task):
                self.end(task, EXPIRED)
            elif not is_expiry and when_ms <= self.clock_ms and task.state in (SCHEDULED, RETRYING):
                self.ready(task)
        held = [
            (key, one) for key, one in self.keys.items() if not self.live(one[0]) and one[1] <= self.clock_ms
        ]
        for key, _ in held:
            del self.keys[key]
