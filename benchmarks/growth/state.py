"""A broker's engine on a real store, filled to a given size."""

import asyncio
import threading
from collections.abc import Iterable, Sequence
from contextlib import ExitStack
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.growth.meter import Gauge, MeteredDisk, MeteredLoop, Work
from benchmarks.harness import DEPTH_MAX
from tq import messages as m
from tq.broker.backend import Backend
from tq.broker.engine.backend import EngineSettings, NativeBackend
from tq.broker.events import EventBus
from tq.broker.replication.memory import MemoryLog
from tq.broker.storage.rocks import RocksStore
from tq.clock import ManualClock
from tq.errors import TqError
from tq.messages.workflows import GROUP, StepRef, WorkflowNode
from tq.model.task import COMPLETED, DEAD_LETTER, EndedTask, FlowSpec, TaskSpec
from tq.protocol.encoder import Encoder

DAY_MS = 86_400_000
BATCH = 1_000
POLL_SECONDS = 0.002
EVENTS_KEPT = 1_000


class Sizes(NamedTuple):
    """The dimensions of a state.

    tasks: pending in the queue `backlog`, scheduled in `later`, and members of one group.
    queues, types: pairs of the type `spread`, and in the queue `wide`. Each has a pending and a dead task.
    keys: tasks of the type `keyed`, each with its own concurrency, rate and fairness key.
    overrides: half on queues and half on task types.
    steps: saved by one running task.
    subscribers: each has a topic of its own, shares the topic `all`, watches a key and is an idle worker.
    history: completed tasks in the queue `history`, and a tenth as many stored values.
    served: queues of one worker. leases: held by one worker, and the items of the largest request.

    The others belong to the states in `dimensions`.
    values: emitted by one task. readers: of one stream. attempts: with logs, of each task in a batch.
    closed: keys with a tripped breaker. compensations: saved by one task.
    """

    tasks: int
    queues: int
    types: int
    keys: int
    overrides: int
    schedules: int
    steps: int
    subscribers: int
    history: int
    served: int
    leases: int
    values: int
    readers: int
    attempts: int
    releases: int
    closed: int
    compensations: int
    namespaces: int

    def times(self, factor: int) -> Sizes:
        return Sizes(*(size * factor for size in self))


class WorkClock(ManualClock):
    """While it follows a gauge, the work of the loop's thread advances `monotonic_ns`."""

    def __init__(self) -> None:
        super().__init__()
        self._gauge: Gauge | None = None
        self._worked_ns = self._read_ns = 0

    def follow(self, gauge: Gauge | None) -> None:
        self._gauge, self._thread = gauge, threading.get_ident()
        self._read_ns = 0 if gauge is None else gauge.elapsed_ns()

    def monotonic_ns(self) -> int:
        if self._gauge is not None and threading.get_ident() == self._thread:
            before_ns, self._read_ns = self._read_ns, self._gauge.elapsed_ns()
            self._worked_ns += self._read_ns - before_ns
        return super().monotonic_ns() + self._worked_ns


class Peer:
    """A connection that encodes what it is sent, and keeps its leases."""

    def __init__(self, encoder: Encoder) -> None:
        self._encoder = encoder
        self.leases: list[m.Delivery] = []

    def push(self, push: m.Push) -> None:
        self._encoder.push(push)
        if isinstance(push, m.Deliver):
            self.leases += push.tasks

    def dismiss(self, error: TqError) -> None:
        raise error


class Broker:
    """batch: the tasks of a request or page that is the same in states of any size."""

    def __init__(self, directory: Path, sizes: Sizes, batch: int) -> None:
        loop = asyncio.get_running_loop()
        assert isinstance(loop, MeteredLoop), "the broker runs on a metered loop"
        self.directory, self.sizes, self.batch = directory, sizes, batch
        self.clock = WorkClock()
        self.loop = loop
        self._numbers = count(1)
        self._encoder = Encoder()
        self._failure: asyncio.Future[None] = loop.create_future()
        self.on_fatal = self._failure.set_exception
        self._disk = MeteredDisk(loop, self.on_fatal)
        self._store = RocksStore.open(str(directory / "store"), create=True)
        self.backend = NativeBackend(
            self._store,
            MemoryLog(),
            self._disk,
            self.clock,
            loop,
            EngineSettings(max_queue_depth=DEPTH_MAX),
            self.on_fatal,
            EventBus(EVENTS_KEPT),
        )
        self.client = self.connect()
        self.cleanup = ExitStack()
        self.dispatched: list[str] = []
        """The task types that cases have added to many queues."""
        self.workers: list[Peer] = []
        """Those that `deregister_workers` will stop."""

    async def start(self) -> None:
        self._disk.start()
        self.loop.periodic.clear()
        await self.backend.start()
        self.periodic_jobs = list(self.loop.periodic)

    async def stop(self) -> None:
        self.cleanup.close()
        await self.backend.stop()
        await self._disk.stop()
        self._store.close()

    # ------------------------------------------------------------ requests

    def connect(self) -> Peer:
        return Peer(self._encoder)

    def new_id(self) -> bytes:
        return next(self._numbers).to_bytes(16)

    def new_name(self) -> str:
        return f"name-{next(self._numbers)}"

    def task(self, task_type: str = "plain", queue: str = "default", **options: Any) -> TaskSpec:
        return TaskSpec(self.new_id(), task_type, b"payload", queue, **options)

    def send(
        self, request: m.Request, peer: Peer | None = None, engine: Backend | None = None
    ) -> asyncio.Future[Any]:
        """Return a future of the reply or error, which is encoded as it would be for a client."""
        future = self.loop.create_future()

        def on_reply(reply: m.Reply | TqError) -> None:
            if not isinstance(reply, TqError):
                self._encoder.reply(1, reply)
            future.set_result(reply)

        (engine or self.backend).handle(peer or self.client, request, on_reply)
        return future

    async def call_all(self, requests: Iterable[tuple[m.Request, Peer | None]]) -> list[Any]:
        replies = asyncio.gather(*[self.send(*each) for each in requests])
        await asyncio.wait((replies, self._failure), return_when=asyncio.FIRST_COMPLETED)
        if self._failure.done():
            self._failure.result()
        for reply in replies.result():
            if isinstance(reply, TqError):
                raise reply
        return replies.result()

    async def call(self, request: m.Request, peer: Peer | None = None) -> Any:
        return (await self.call_all([(request, peer)]))[0]

    async def submit(self, tasks: Sequence[TaskSpec]) -> tuple[bytes, ...]:
        for start in range(0, len(tasks), BATCH):
            await self.call(m.Submit(tuple(tasks[start : start + BATCH])))
        return tuple(task.task_id for task in tasks)

    async def import_tasks(self, pairs: Sequence[tuple[str, str]], state: int) -> tuple[bytes, ...]:
        """Add a finished task for each (task type, queue)."""
        tasks = [EndedTask(self.new_id(), name, state, error="failed", queue=queue) for name, queue in pairs]
        for start in range(0, len(tasks), BATCH):
            await self.call(m.Import(tuple(tasks[start : start + BATCH])))
        return tuple(task.task_id for task in tasks)

    def registration(self, queues: Sequence[str], capacity: int) -> m.Register:
        return m.Register(self.new_id(), self.new_name(), tuple(queues), ("any",), capacity, any_type=True)

    async def register(self, request: m.Register) -> Peer:
        self.workers.append(peer := self.connect())
        await self.call(request, peer)
        await self.finish_work()
        return peer

    async def deregister_workers(self) -> None:
        while self.workers:
            await self.send(m.Deregister(), self.workers.pop())

    async def purge(self, state: int, queue: str = "", task_type: str = "") -> None:
        while (await self.call(m.Purge(state, 0, queue, task_type))).more:
            pass

    # ------------------------------------------------------------ measuring

    async def finish_work(self) -> None:
        """Wait for the entries, slices and disk jobs that continue after a reply."""
        while True:
            done = self.loop.create_future()
            self._disk.call(lambda: None, done.set_result)
            jobs = self._disk.jobs
            await done
            await self.loop.meter.until_idle()
            due_ms = self.backend.next_due_ms()
            if due_ms is not None and due_ms <= self.clock.now_ms():
                done = self.loop.create_future()
                self.loop.call_at(self.loop.time() + POLL_SECONDS, done.set_result, None)
                await done
            elif jobs == self._disk.jobs:
                return

    async def flush(self) -> None:
        await self.call(m.ListTasks(queue="none"))
        await self.finish_work()

    def start_meter(self, *, is_paced: bool) -> None:
        self.clock.follow(self.loop.gauge if is_paced else None)
        self.loop.meter.start()

    def stop_meter(self) -> Work:
        self.clock.follow(None)
        return self.loop.meter.stop()

    # ------------------------------------------------------------ filling

    async def fill(self) -> None:
        sizes = self.sizes
        self.queues = [f"queue-{number}" for number in range(sizes.queues)]
        pairs = [("spread", queue) for queue in self.queues]
        pairs += [(f"type-{number}", "wide") for number in range(sizes.types)]
        await self.submit([self.task(*pair) for pair in pairs])
        await self.import_tasks(pairs, DEAD_LETTER)
        await self.import_tasks([("plain", "history")] * sizes.history, COMPLETED)
        await self.submit([self.task(queue="backlog") for _ in range(sizes.tasks)])
        await self.submit([self.task(queue="later", delay_ms=DAY_MS) for _ in range(sizes.tasks)])
        await self.submit([self.task("keyed", "keyed", flow=own_keys(f"key-{n}")) for n in range(sizes.keys)])
        self.group_id = await self.submit_group(sizes.tasks // 10, "members")
        await self._save_steps()
        await self._connect_subscribers()
        requests: list[m.Request] = [
            m.SetLimit(scope, f"capped-{number}", 5)
            for number in range(sizes.overrides // 2)
            for scope in ("queue", "type")
        ]
        requests += [m.SetSchedule(self.schedule()) for _ in range(sizes.schedules)]
        requests += [
            m.KvPut(f"key-{number % 2}", str(number), b"value") for number in range(sizes.history // 10)
        ]
        await self.call_all((request, None) for request in requests)

    def schedule(self) -> m.ScheduleSpec:
        return m.ScheduleSpec(self.new_name(), self.task(), every_ms=DAY_MS)

    def group(self, members: int, queue: str) -> list[m.SubmitWorkflow]:
        root = self.task("group", "members")._replace(payload=b"")
        nodes = [WorkflowNode(root, GROUP)]
        nodes += [WorkflowNode(self.task(queue=queue), parent_id=root.task_id) for _ in range(members)]
        return [
            m.SubmitWorkflow(root.task_id, tuple(nodes[start : start + BATCH]), start, len(nodes))
            for start in range(0, len(nodes), BATCH)
        ]

    async def submit_group(self, members: int, queue: str) -> bytes:
        for part in self.group(members, queue):
            await self.call(part)
        return part.workflow_id

    def step(self) -> StepRef:
        return StepRef(self.durable.task_id, self.durable.token, self.new_name())

    async def _save_steps(self) -> None:
        await self.submit([self.task(queue="durable")])
        await self.register(self.registration(["durable"], 1))
        (self.durable,) = self.workers.pop().leases
        await self.call_all((m.SaveStep(self.step(), b"value"), None) for _ in range(self.sizes.steps))

    async def _connect_subscribers(self) -> None:
        requests: list[tuple[m.Request, Peer]] = []
        for _ in range(self.sizes.subscribers):
            peer = self.connect()
            requests += [
                (m.Subscribe((self.new_name(), "all")), peer),
                (m.KvWatch((self.new_name(),)), peer),
                (self.registration(["idle"], 1), peer),
            ]
        await self.call_all(requests)


def own_keys(key: str) -> FlowSpec:
    return FlowSpec(2, key, rate_count=100, rate_period_ms=60_000, rate_burst=100, rate_key=key, fair_key=key)
