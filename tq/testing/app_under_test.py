"""The object behind the `tq_app` fixture."""

from __future__ import annotations

import asyncio
import inspect
import warnings
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, suppress
from contextvars import copy_context
from datetime import timedelta
from functools import partial
from typing import Any, NamedTuple, TypeAlias, TypeVar

from tq import ids
from tq.app.app import App
from tq.app.connection import AppConnection
from tq.app.context import NullReporter, TaskContext
from tq.app.definition import FALLBACK_NAME, Definition, Registry
from tq.app.handle import Handle
from tq.app.schedules import AppSchedules, declared_spec
from tq.app.serialization import STANDARD_TYPES, unpack_arguments, unpack_result
from tq.app.task_function import TaskFunction
from tq.client.aio import AsyncClient
from tq.client.info import TaskInfo
from tq.client.sync import Client
from tq.client.transport.aio_connection import ClientConnection
from tq.clock import Clock
from tq.errors import BadRequest
from tq.messages import (
    Claim,
    Claimed,
    Declared,
    DeclareSchedules,
    Delivery,
    Deregister,
    Register,
    ScheduleSpec,
    Settle,
    SettleItem,
)
from tq.parsing import Duration, duration_ms
from tq.testing.memory_broker import MemoryBroker
from tq.version import VERSION
from tq.worker.attempt import AttemptResult
from tq.worker.invoke import invoke_async, invoke_sync
from tq.workflow import WORKFLOW_QUEUE

R = TypeVar("R")

RUNS_MAX = 10_000
"""`drain` assumes an infinite loop after this many tasks."""
TIMERS_MAX = 10_000
"""`finish` assumes an infinite loop after moving the clock this many times."""
PAGE = 1_000

AnyTask = TaskFunction[Any, Any, Any]
CallPlain: TypeAlias = "Callable[[Callable[[], AttemptResult]], Awaitable[AttemptResult]]"
"""Calls a sync function outside any running event loop, in a copy of the context."""


class Sent(NamedTuple):
    """A submitted task with decoded arguments. `result` is None until it completes."""

    task_id: str
    task_type: str
    status: str
    args: tuple[object, ...]
    kwargs: dict[str, object]
    result: object
    error: str


class AppUnderTest:
    """Sends tasks to an in-memory broker. Tasks run and time moves only when the test says so."""

    def __init__(self, broker: MemoryBroker) -> None:
        self._broker = broker
        self._apps: dict[int, App] = {}
        self._declared: set[Definition] = set()
        self._client: Client | None = None
        self._async_clients: dict[asyncio.AbstractEventLoop, AsyncClient] = {}

    @property
    def address(self) -> str:
        """The broker's `host:port`."""
        return self._broker.address

    @property
    def clock(self) -> Clock:
        """The broker's virtual clock."""
        return self._broker.clock

    @property
    def client(self) -> Client:
        """A blocking client of the broker."""
        if self._client is None:
            self._client = Client(self.address)
        return self._client

    def serve(self, app: App) -> None:
        """Let `drain` run this App's tasks, and start the schedules of its periodic tasks.

        Apps that send a task are registered automatically, but their schedules are not started.
        """
        self._apps[id(app)] = app
        specs = []
        for definition in app.definitions:
            if definition.cron is not None and definition not in self._declared:
                self._declared.add(definition)
                with suppress(BadRequest):  # only a worker can submit its runs
                    specs.append(declared_spec(definition))
        if specs:
            self._declare(tuple(specs))

    def _declare(self, specs: tuple[ScheduleSpec, ...]) -> None:
        """Declare as a worker that then stops. The schedules keep firing while no other worker connects."""
        session_id, task = ids.new_id(), specs[0].task
        with Client(self.address) as worker:
            worker.call(Register(session_id, "tq.testing", (task.queue,), (task.task_type,), 0))
            reply = worker.call(DeclareSchedules(session_id, self.clock.now_ms(), specs, allows_partial=True))
            worker.call(Deregister())
        assert isinstance(reply, Declared)
        for name, reason in reply.rejected:
            warnings.warn(f"the schedule {name!r} was not started: {reason}", stacklevel=3)

    def schedules_of(self, app: App) -> AppSchedules:
        """Replaces `App.schedules`."""
        self.serve(app)
        return AppSchedules(app)

    def client_of(self, app: AppConnection) -> Client:
        """Replaces `App.client`."""
        self._register(app)
        return self.client

    def async_client_of(self, app: AppConnection) -> AsyncClient:
        """Replaces `App.async_client`, with one client per event loop."""
        self._register(app)
        loop = asyncio.get_running_loop()
        if loop not in self._async_clients:
            self._async_clients[loop] = AsyncClient(self.address)
        return self._async_clients[loop]

    def _register(self, app: AppConnection) -> None:
        if isinstance(app, App):  # an empty group may be sent without one
            self._apps[id(app)] = app

    # Running tasks

    def advance(self, duration: Duration) -> None:
        """Move the clock forward by seconds, a timedelta or a string such as "5m"."""
        self._broker.advance(duration)

    def drain(self) -> list[Sent]:
        """Run all due tasks and the tasks they send, one at a time. Return them in the order they ran.

        Handlers run in this thread with their App's middleware and hooks. A retry needs `advance` first.
        Timeouts are not enforced, because the clock does not move.

        Raises RuntimeError after RUNS_MAX tasks, or inside a running event loop (use `adrain` there).
        """
        try:
            asyncio.get_running_loop()
        except RuntimeError:
            return self._drain_blocking()
        raise RuntimeError("an event loop is running here: use `await tq_app.adrain()`")

    async def adrain(self) -> list[Sent]:
        """`drain` for async tests. Sync handlers run in another thread."""
        return await self._drain(asyncio.to_thread)

    def finish(self, handle: Handle[R], *, within: Duration = "365d") -> R:
        """Drain, and move the clock from timer to timer, until a task or workflow ends. Return its result.

        Raises TaskFailed, or AssertionError if it does not end `within` this much virtual time.
        """
        for _ in self._timers(handle, within):
            self.drain()
        return handle.result()

    async def afinish(self, handle: Handle[R], *, within: Duration = "365d") -> R:
        """`finish` for async tests."""
        for _ in self._timers(handle, within):
            await self.adrain()
        return handle.result()

    def _timers(self, handle: Handle[Any], within: Duration) -> Iterator[None]:
        """Yield now, and then at each timer until the task has ended."""
        limit_ms = self.clock.now_ms() + duration_ms(within, "within")
        for _ in range(TIMERS_MAX):
            yield
            if (info := handle.info()).has_ended:
                return
            due_ms = self._broker.next_timer_ms()
            if due_ms is None or due_ms > limit_ms:
                when = "and no timer is set" if due_ms is None else f"within {within}"
                raise AssertionError(f"{info.task_type} has not ended {when}: {info.state_reason}")
            self.advance(timedelta(milliseconds=max(0, due_ms - self.clock.now_ms())))
        raise RuntimeError(f"{TIMERS_MAX} timers have fired and the task has not ended: does it loop?")

    async def _drain(self, call_sync: CallPlain) -> list[Sent]:
        async with AsyncExitStack() as stack:
            for app in self._apps.values():
                await stack.enter_async_context(app.running())
            connection = await ClientConnection.open(self.address, role="worker", name="tq.testing")
            try:
                return await self._run_all(connection, call_sync)
            finally:
                connection.close()
                await connection.wait_closed()

    # Inspecting tasks

    def tasks(self, task: AnyTask | str = "", *, status: str = "") -> list[Sent]:
        """List submitted tasks, oldest first, optionally filtered by function or task type and status.

        The members of chains and groups are listed, but the chains and groups are not.
        """
        name = task if isinstance(task, str) else task.name
        found: list[TaskInfo] = []
        cursor = 0
        while True:
            page = self.client.list_tasks(status=status, task_type=name, limit=PAGE, cursor=cursor)
            found += page.tasks
            cursor = page.next_cursor
            if not cursor:
                break
        return [self._sent(each.task_id) for each in reversed(found) if each.queue != WORKFLOW_QUEUE]

    def assert_sent(self, task: AnyTask, /, *args: object, **kwargs: object) -> Sent:
        """Return the first task sent with these arguments, or fail. Omitted arguments match anything."""
        return self._assert_any(task, args, kwargs, status="")

    def assert_done(self, task: AnyTask, /, *args: object, **kwargs: object) -> Sent:
        """Like `assert_sent`, but the task must have completed."""
        return self._assert_any(task, args, kwargs, status="completed")

    def close(self) -> None:
        """Close the blocking client. Use `aclose` for the async client of a running loop."""
        if self._client is not None:
            self._client.close()

    async def aclose(self) -> None:
        """Close the async client of the running loop, if it was used."""
        client = self._async_clients.pop(asyncio.get_running_loop(), None)
        if client is not None:
            await client.close()

    # Internals

    def _drain_blocking(self) -> list[Sent]:
        """Stop the loop while a sync handler runs, so that it can start its own as it could in a worker."""
        with asyncio.Runner() as runner:
            loop = runner.get_loop()
            waiting: list[tuple[Callable[[], AttemptResult], asyncio.Future[AttemptResult]]] = []

            async def call_sync(call: Callable[[], AttemptResult]) -> AttemptResult:
                waiting.append((partial(copy_context().run, call), loop.create_future()))
                loop.stop()
                return await waiting[-1][1]

            draining = loop.create_task(self._drain_and_close(call_sync))
            draining.add_done_callback(lambda _: loop.stop())
            while not draining.done():
                loop.run_forever()
                while waiting:
                    call, result = waiting.pop()
                    result.set_result(call())
            return draining.result()

    async def _drain_and_close(self, call_sync: CallPlain) -> list[Sent]:
        try:
            return await self._drain(call_sync)
        finally:
            await self.aclose()

    async def _run_all(self, connection: ClientConnection, call_sync: CallPlain) -> list[Sent]:
        ran: list[Sent] = []
        for _ in range(RUNS_MAX):
            registry = self._registry()
            if not registry:
                return ran
            await connection.request(_registration(registry))
            claimed = await self._claim(connection)
            if claimed.tasks:
                delivery = claimed.tasks[0]
                entry = registry.get(delivery.task_type) or registry[FALLBACK_NAME]
                result = await self._invoke(*entry, delivery, call_sync)
                await connection.request(Settle((SettleItem(delivery.task_id, delivery.token, *result),)))
            # Register again for each task: it may have sent a task of an App not seen before.
            await connection.request(Deregister())
            if not claimed.tasks:
                return ran
            ran.append(self._sent(ids.to_text(delivery.task_id)))
        raise RuntimeError(f"{RUNS_MAX} tasks have run and there are more: does one send itself?")

    async def _claim(self, connection: ClientConnection) -> Claimed:
        # The broker starts and joins a large group over several ticks, which must be over first.
        due_ms = self._broker.next_timer_ms()
        if due_ms is not None and due_ms <= self.clock.now_ms():
            self.advance(0)
        claimed = await connection.request(Claim(1))
        assert isinstance(claimed, Claimed)
        return claimed

    def _registry(self) -> dict[str, tuple[App, Definition]]:
        """Map each task type to its App and definition."""
        return {
            name: (app, definition)
            for app in self._apps.values()
            for name, definition in app.registry().items()
        }

    async def _invoke(
        self, app: App, definition: Definition, delivery: Delivery, call_sync: CallPlain
    ) -> AttemptResult:
        context = TaskContext(delivery, NullReporter(), self.clock, self.clock.monotonic_ms())
        if definition.is_coroutine:
            # A separate asyncio task isolates the handler's context variables.
            return await asyncio.create_task(invoke_async(app, definition, context, delivery.payload))
        return await call_sync(partial(invoke_sync, app, definition, context, delivery.payload))

    def _sent(self, task_id: str) -> Sent:
        info = self.client.get_task(task_id, with_payload=True)
        registry = self._registry()
        entry = registry.get(info.task_type) or registry.get(FALLBACK_NAME)
        is_raw = entry is not None and entry[1].is_raw
        payload = info.payload or b""
        args: Sequence[object] = (payload,)
        kwargs: dict[str, object] = {}
        if not is_raw:
            with suppress(BadRequest):  # the task's error gives the reason
                args, kwargs = (
                    entry[1].decode_arguments(payload, info.metadata) if entry else unpack_arguments(payload)
                )
        types = entry[1].types if entry else STANDARD_TYPES
        result = info.result
        return Sent(
            task_id=task_id,
            task_type=info.task_type,
            status=info.status,
            args=tuple(args),
            kwargs=kwargs,
            result=result if is_raw or result is None else unpack_result(result, types),
            error=info.error,
        )

    def _assert_any(
        self, task: AnyTask, args: tuple[object, ...], kwargs: dict[str, object], *, status: str
    ) -> Sent:
        signature = inspect.signature(task.definition.function)
        wanted = signature.bind_partial(*args, **kwargs).arguments
        all_sent = self.tasks(task)
        for sent in all_sent:
            given = signature.bind_partial(*sent.args, **sent.kwargs)
            given.apply_defaults()
            if (not status or sent.status == status) and wanted.items() <= given.arguments.items():
                return sent
        what = f"no {task.name} {'is ' + status if status else 'was sent'} with {wanted or 'any arguments'}"
        raise AssertionError("\n  ".join([f"{what}; there are:", *map(_line, all_sent)]))


def _registration(registry: dict[str, tuple[App, Definition]]) -> Register:
    served = Registry({name: definition for name, (_, definition) in registry.items()})
    request = Register(ids.new_id(), "tq.testing", served.queues, tuple(sorted(served)), 0, version=VERSION)
    return request._replace(any_type=served.fallback is not None)


def _line(sent: Sent) -> str:
    given = [*map(repr, sent.args), *(f"{name}={value!r}" for name, value in sent.kwargs.items())]
    return f"{sent.task_type}({', '.join(given)}) {sent.status}" + (
        f": {sent.error.splitlines()[0]}" if sent.error else ""
    )
