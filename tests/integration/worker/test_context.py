"""The task context, middleware, hooks and raw handlers."""

import asyncio
import threading
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

import msgpack
import pytest

from tests.integration.worker.harness import running_worker
from tests.support.waiting import async_wait_until
from tq.app.app import App
from tq.app.context import current
from tq.app.running import RUNNING, RunningTask
from tq.app.values.serialization import pack_arguments
from tq.dialling.selector import Address
from tq.model import ids
from tq.model.task import Cause
from tq.worker.link.connection import ConnectOptions
from tq.worker.runtime import EXIT_FAILED, Worker, WorkerOptions

NO_ARGUMENTS = pack_arguments((), {}, of="test")


def seen() -> list[object]:
    context = current()
    return [
        context.task_id,
        context.task_type,
        context.queue,
        context.attempt,
        context.max_retries,
        context.token,
        context.metadata,
        context.cancelled,
        0 < context.remaining <= 60,
    ]


def seeing() -> App:
    app = App()

    @app.task(name="async")
    async def in_loop() -> list[object]:
        # In a task of the handler's own too.
        return await asyncio.create_task(asyncio.to_thread(seen))

    app.task(name="thread")(seen)
    return app


@pytest.mark.parametrize("executor", ["async", "thread"])
async def test_a_handler_sees_its_task(executor: str) -> None:
    async with running_worker(seeing()) as it:
        key = it.broker.submit(executor, NO_ARGUMENTS, attempt=2, metadata={"trace": "7"})
        outcome = await it.broker.settlement(key)
        expected = [ids.to_text(key[0]), executor, "default", 2, 3, key[1], {"trace": "7"}, False, True]
        assert msgpack.unpackb(outcome.result) == expected


def test_outside_of_a_handler_there_is_no_current_task() -> None:
    with pytest.raises(RuntimeError, match="no task is running"):
        current()


@pytest.mark.parametrize("kind", ["async", "thread"])
async def test_a_context_is_the_same_throughout_a_run_and_forms_no_cycle_after_it(kind) -> None:
    app, attempts = App(), []

    def look():
        attempts.append(RUNNING.get())
        return current() is current()

    async def alook():
        return look()

    app.task(name="look")(alook if kind == "async" else look)

    async with running_worker(app) as it:
        outcome = await it.broker.settlement(it.broker.submit("look", NO_ARGUMENTS))

    assert (msgpack.unpackb(outcome.result), attempts[0].handler_context) == (True, None)


async def test_context_variables_do_not_leak_between_tasks() -> None:
    app = App()

    @app.task(name="thread")
    def leaky() -> bool:
        is_clean = RUNNING.get().delivery.metadata == {"n": current().metadata["n"]}
        RUNNING.set(RunningTask.__new__(RunningTask))
        return is_clean

    async with running_worker(app, WorkerOptions(concurrency=1)) as it:
        for number in ("1", "2"):
            outcome = await it.broker.settlement(
                it.broker.submit("thread", NO_ARGUMENTS, metadata={"n": number})
            )
            assert msgpack.unpackb(outcome.result) is True


async def test_a_thread_handler_can_leave_by_the_cancel_flag() -> None:
    app = App()
    started = threading.Event()
    never = threading.Event()

    @app.task(name="polite")
    def polite() -> None:
        started.set()
        while not never.wait(0.01):
            current().check_cancelled()

    async with running_worker(app) as it:
        key = it.broker.submit("polite", NO_ARGUMENTS)
        await async_wait_until(started.is_set)
        it.broker.abort(key)
        assert (await it.broker.settlement(key)).cause == Cause.CANCELLED
        assert it.worker.counts.abandoned == 0


async def test_middleware_wraps_matching_handlers_first_outermost() -> None:
    app = App()
    order: list[str] = []

    @app.middleware
    async def outer(call: Callable[[], Awaitable[object]], context) -> object:
        order.append(f"outer {context.task_type}")
        return ["outer", await call()]

    @app.middleware
    async def inner(call: Callable[[], Awaitable[object]], context) -> object:
        order.append("inner")
        return ["inner", await call()]

    @app.middleware
    def plain(call: Callable[[], object], context) -> object:
        return ["plain", call()]

    @app.task(name="async")
    async def in_loop() -> int:
        return 1

    @app.task(name="thread")
    def in_thread() -> int:
        return 2

    async with running_worker(app) as it:
        outcome = await it.broker.settlement(it.broker.submit("async", NO_ARGUMENTS))
        assert msgpack.unpackb(outcome.result) == ["outer", ["inner", 1]]
        assert order == ["outer async", "inner"]
        outcome = await it.broker.settlement(it.broker.submit("thread", NO_ARGUMENTS))
        assert msgpack.unpackb(outcome.result) == ["plain", 2]


async def test_middleware_exception_fails_the_task() -> None:
    app = App()

    @app.middleware
    async def refuse(call: Callable[[], Awaitable[object]], context) -> object:
        raise PermissionError("not this one")

    @app.task(name="async")
    async def in_loop() -> int:
        return 1

    async with running_worker(app) as it:
        outcome = await it.broker.settlement(it.broker.submit("async", NO_ARGUMENTS))
        assert outcome.cause == Cause.ERROR
        assert "PermissionError: not this one" in outcome.error


async def test_hooks_and_lifespan_surround_the_tasks_on_the_handlers_own_loop() -> None:
    app = App()
    events: list[object] = []

    @app.on_startup
    async def up() -> None:
        events.append(("up", asyncio.get_running_loop()))

    @app.on_shutdown
    def down() -> None:
        events.append("down")

    @app.lifespan
    @asynccontextmanager
    async def pool() -> AsyncIterator[None]:
        async with asyncio.TaskGroup():
            events.append("open")
            yield
            events.append("close")

    @app.task(name="async")
    async def in_loop() -> None:
        events.append(("run", asyncio.get_running_loop()))

    async with running_worker(app) as it:
        await it.broker.settlement(it.broker.submit("async", NO_ARGUMENTS))
    loop = events[0][1]
    assert events == [("up", loop), "open", ("run", loop), "close", "down"]


async def test_a_start_up_hook_that_fails_keeps_the_worker_from_starting() -> None:
    app = App()

    @app.on_startup
    def up() -> None:
        raise ConnectionError("no database")

    @app.task(name="async")
    async def in_loop() -> None: ...

    worker = Worker(app, WorkerOptions(), ConnectOptions((Address("127.0.0.1", 1),), "", None))
    assert await worker.run() == EXIT_FAILED


async def test_a_raw_handler_gets_bytes_and_returns_bytes() -> None:
    app = App()

    @app.handler("reverse")
    def reverse(payload: bytes) -> bytes:
        return payload[::-1]

    @app.handler("wrong")
    async def wrong(payload: bytes) -> object:
        return len(payload)

    async with running_worker(app) as it:
        assert (await it.broker.settlement(it.broker.submit("reverse", b"abc"))).result == b"cba"
        outcome = await it.broker.settlement(it.broker.submit("wrong", b"abc"))
        assert "a raw handler returns bytes" in outcome.error


async def test_an_alias_is_served_like_the_name() -> None:
    app = App()

    @app.task(name="new", aliases=["old"])
    async def moved() -> int:
        return 1

    async with running_worker(app) as it:
        assert (await it.broker.settlement(it.broker.submit("old", NO_ARGUMENTS))).cause == Cause.DONE


@pytest.mark.parametrize(("kind", "is_on_loop"), [("auto", True), ("thread", False)])
async def test_worker_kind_applies_to_auto_tasks(kind: str, is_on_loop: bool) -> None:
    app = App()

    @app.task(name="where")
    async def where() -> str:
        return threading.current_thread().name

    async with running_worker(app, WorkerOptions(kind=kind)) as it:
        outcome = await it.broker.settlement(it.broker.submit("where", NO_ARGUMENTS))
        assert msgpack.unpackb(outcome.result) == ("tq-loop" if is_on_loop else "tq-handler")
