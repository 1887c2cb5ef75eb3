"""Replacing a blocked event loop, which runs the startup hooks again."""

import asyncio
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from tests.integration.worker.harness import RunningWorker, running_worker
from tests.support.waiting import async_wait_until
from tq.app.app import App
from tq.app.values.serialization import pack_arguments
from tq.model.task import Cause
from tq.worker.runtime import WorkerOptions

NO_ARGUMENTS = pack_arguments((), {}, of="test")


class Shop:
    """An App whose startup hook, on its second run, waits for `may_open` and then raises if `fails`."""

    def __init__(self, *, fails: bool) -> None:
        self.app = App()
        self.starts = 0
        self.runs = 0
        self.may_open, self.may_end = threading.Event(), threading.Event()
        self.is_blocked = threading.Event()

        @self.app.on_startup
        async def connect() -> None:
            self.starts += 1
            if self.starts == 2:
                await asyncio.to_thread(self.may_open.wait)
                if fails:
                    raise ConnectionError("the database does not answer")

        @self.app.task(name="block")
        async def block() -> None:
            self.is_blocked.set()
            self.may_end.wait()

        @self.app.task(name="count")
        async def count() -> None:
            self.runs += 1


@asynccontextmanager
async def with_a_new_loop(shop: Shop) -> AsyncIterator[RunningWorker]:
    """Yield a worker whose startup hook is running for the second time."""
    async with running_worker(shop.app, WorkerOptions(concurrency=2)) as it:
        blocker = it.broker.submit("block", NO_ARGUMENTS, timeout_ms=100)
        assert (await it.broker.settlement(blocker)).cause == Cause.TIMEOUT
        await async_wait_until(lambda: shop.starts == 2)
        try:
            yield it
        finally:
            shop.may_open.set()
            shop.may_end.set()


async def test_task_cancelled_during_hooks_does_not_start() -> None:
    shop = Shop(fails=False)
    async with with_a_new_loop(shop) as it:
        key = it.broker.submit("count", NO_ARGUMENTS)
        await async_wait_until(lambda: it.worker.counts.running == 1)
        it.broker.abort(key)
        after = it.broker.submit("count", NO_ARGUMENTS)  # arrives after the abort
        await async_wait_until(lambda: it.worker.counts.running == 2)
        shop.may_open.set()
        assert (await it.broker.settlement(key)).cause == Cause.CANCELLED
        assert (await it.broker.settlement(after)).cause == Cause.DONE
        assert shop.runs == 1


async def test_timeout_during_hooks_uses_no_retry() -> None:
    shop = Shop(fails=False)
    async with with_a_new_loop(shop) as it:
        outcome = await it.broker.settlement(it.broker.submit("count", NO_ARGUMENTS, timeout_ms=100))
        assert outcome.cause == Cause.RELEASED
        shop.may_open.set()
        assert (await it.broker.settlement(it.broker.submit("count", NO_ARGUMENTS))).cause == Cause.DONE
        assert shop.runs == 1


async def test_failed_hooks_requeue_waiting_tasks_and_are_retried() -> None:
    shop = Shop(fails=True)
    async with with_a_new_loop(shop) as it:
        key = it.broker.submit("count", NO_ARGUMENTS)
        await async_wait_until(lambda: it.worker.counts.running == 1)
        shop.may_open.set()
        outcome = await it.broker.settlement(key)
        assert (outcome.cause, outcome.delay_ms > 0) == (Cause.RELEASED, True)
        assert "the database does not answer" in outcome.error
        assert (await it.broker.settlement(it.broker.submit("count", NO_ARGUMENTS))).cause == Cause.DONE
        assert (shop.starts, shop.runs) == (3, 1)


async def test_tasks_behind_a_blocker_do_not_each_replace_the_loop() -> None:

    shop = Shop(fails=False)
    shop.may_open.set()
    async with running_worker(shop.app, WorkerOptions(concurrency=4)) as it:
        try:
            blocker = it.broker.submit("block", NO_ARGUMENTS, timeout_ms=100)
            await async_wait_until(shop.is_blocked.is_set)
            waiting = [it.broker.submit("count", NO_ARGUMENTS, timeout_ms=100) for _ in range(3)]
            assert [(await it.broker.settlement(key)).cause for key in waiting] == 3 * [Cause.RELEASED]
            assert (await it.broker.settlement(blocker)).cause == Cause.TIMEOUT
            assert (await it.broker.settlement(it.broker.submit("count", NO_ARGUMENTS))).cause == Cause.DONE
            assert shop.starts == 2
        finally:
            shop.may_end.set()
