"""A native backend with an in-memory store and log, and a manual clock."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from tests.support.waiting import DEADLINE_S
from tq.broker.backend import Backend, Peer
from tq.broker.engine.backend import EngineSettings, NativeBackend
from tq.broker.events import EventBus
from tq.broker.replication.memory import MemoryLog
from tq.broker.stackduck.model.names import QUEUE as STACKDUCK_QUEUE
from tq.broker.storage.disk import DiskThread
from tq.broker.storage.memory import MemoryStore
from tq.clock import ManualClock
from tq.errors import TqError
from tq.messages import Deliver, Delivery, Push, Register, Reply, Request, Submit
from tq.model.ids import new_id
from tq.model.task import TaskSpec
from tq.version import FLOOR_VERSION

FEED_EVENTS = 1_000


class FakePeer:
    """A connection that keeps what is pushed to it."""

    def __init__(self) -> None:
        self.pushes: list[Push] = []
        self.dismissals: list[TqError] = []
        self._arrived = asyncio.Event()

    def push(self, push: Push) -> None:
        self.pushes.append(push)
        self._arrived.set()

    def dismiss(self, error: TqError) -> None:
        self.dismissals.append(error)

    async def next(self) -> Push:
        """The next push, taken off."""
        while not self.pushes:
            self._arrived.clear()
            await asyncio.wait_for(self._arrived.wait(), DEADLINE_S)
        return self.pushes.pop(0)

    async def delivered(self, count: int) -> list[Delivery]:
        """The next tasks, count of them, from as many Deliver pushes as it takes."""
        tasks: list[Delivery] = []
        while len(tasks) < count:
            push = await self.next()
            assert isinstance(push, Deliver), push
            tasks.extend(push.tasks)
        return tasks


class Engine:
    def __init__(
        self, store: MemoryStore, log: MemoryLog, clock: ManualClock, settings: EngineSettings, **options: Any
    ) -> None:
        self.store, self.log, self.clock = store, log, clock
        self.fatal: list[BaseException] = []
        loop = asyncio.get_running_loop()
        self.disk = DiskThread(loop, self.fatal.append)
        self.disk.start()
        self.event_bus = EventBus(FEED_EVENTS)
        settings = settings._replace(settle_by_id_queue=STACKDUCK_QUEUE)
        self.backend = NativeBackend(
            store, log, self.disk, clock, loop, settings, self.fatal.append, self.event_bus, **options
        )
        self.peer = FakePeer()

    async def call(self, request: Request, peer: FakePeer | None = None) -> Reply:
        """The reply; raises the error it was answered with."""
        return await asyncio.wait_for(self.begin(request, peer), DEADLINE_S)

    def begin(self, request: Request, peer: FakePeer | None = None) -> asyncio.Future[Reply]:
        return start_request(self.backend, peer or self.peer, request)

    async def submit(self, *specs: TaskSpec) -> list[bytes]:
        await self.call(Submit(specs))
        return [spec.task_id for spec in specs]

    async def worker(
        self,
        *,
        capacity: int = 1,
        types: tuple[str, ...] = ("echo",),
        session_id: bytes | None = None,
        holds: tuple[tuple[bytes, int], ...] = (),
        heartbeat_ms: int = 15_000,
        peer: FakePeer | None = None,
    ) -> FakePeer:
        peer = peer or FakePeer()
        await self.call(
            Register(session_id or new_id(), "w1", ("default",), types, capacity, holds, heartbeat_ms), peer
        )
        return peer

    async def stop(self) -> None:
        await self.backend.stop()
        await self.disk.stop()


def start_request(backend: Backend, peer: Peer, request: Request) -> asyncio.Future[Reply]:
    """Return a future for the reply, asserting that there is only one."""
    future: asyncio.Future[Reply] = asyncio.get_running_loop().create_future()

    def answer(reply: Reply | TqError) -> None:
        if future.cancelled():  # the test has timed out, and an error here would interrupt the engine's stop
            return
        assert not future.done(), "answered twice"
        if isinstance(reply, TqError):
            future.set_exception(reply)
        else:
            future.set_result(reply)

    backend.handle(peer, request, answer)
    return future


@asynccontextmanager
async def running_engine(
    *,
    store: MemoryStore | None = None,
    log: MemoryLog | None = None,
    settings: EngineSettings | None = None,
    clock: ManualClock | None = None,
    **options: Any,
) -> AsyncIterator[Engine]:
    """A started engine, which must not have met a fatal error when it stops."""
    engine = Engine(
        store or MemoryStore(),
        log or MemoryLog(),
        clock or ManualClock(),
        settings or EngineSettings(),
        **options,
    )
    try:
        await engine.backend.start()
        while engine.log.is_leader and engine.backend.versions.current < FLOOR_VERSION:  # noqa: ASYNC110
            await asyncio.sleep(0)
        yield engine
    finally:
        await engine.stop()
    assert not engine.fatal, engine.fatal


def spec(task_type: str = "echo", payload: bytes = b"x", **fields: object) -> TaskSpec:
    return TaskSpec(new_id(), task_type, payload)._replace(**fields)  # type: ignore[arg-type]
