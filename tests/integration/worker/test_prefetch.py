"""A prefetching worker against a real broker."""

import asyncio
import threading
from contextlib import asynccontextmanager
from contextvars import ContextVar

import pytest

from tests.integration.worker.harness import worker_of_broker
from tests.support.waiting import async_wait_until
from tq import App, AsyncClient, Task, current
from tq.testing.memory_broker import MemoryBroker

SLOTS = 2
LEAKED = ContextVar("leaked", default=False)


class Handlers:
    """Quick tasks of both executors, and one that blocks until released."""

    def __init__(self):
        self.app = App()
        self.release = threading.Event()
        self.running = []
        self.peak = 0
        self.on_run = lambda: None
        self.app.handler("thread")(self.quick)
        self.app.handler("async")(self.quick_async)
        self.app.handler("slow")(self.slow)

    def quick(self, payload):
        self.on_run()
        self.running.append(None)
        self.peak = max(self.peak, len(self.running))
        result = b"leaked" if LEAKED.get() else b"%d" % current().attempt
        LEAKED.set(True)
        self.running.pop()
        return result

    async def quick_async(self, payload):
        self.running.append(None)
        await asyncio.sleep(0)
        self.running.pop()
        return self.quick(payload)

    def slow(self, payload):
        self.release.wait(60)
        return b"%d" % current().attempt


@asynccontextmanager
async def serving(handlers, **options):
    with MemoryBroker() as broker:
        async with (
            AsyncClient(broker.address) as client,
            worker_of_broker(handlers.app, broker.address, concurrency=SLOTS, **options) as worker,
        ):
            try:
                yield client, worker
            finally:
                handlers.release.set()


@pytest.mark.parametrize("types", [["thread"], ["async"], ["thread", "async", "async"]])
async def test_a_backlog_of_quick_tasks_is_prefetched_within_the_concurrency(types):
    handlers, limits = Handlers(), []
    async with serving(handlers) as (client, worker):
        handlers.on_run = lambda: limits.append(worker.counts.prefetch_limit)
        task_ids = await client.submit_tasks([Task(each) for each in types * 600] + [Task("thread")])

        assert set(await client.wait_for_results(task_ids, 60)) == {b"1"}
        assert handlers.peak <= SLOTS
        assert max(limits) > 0
        await async_wait_until(lambda: worker.counts.prefetch_limit == 0)


async def test_tasks_go_back_when_quick_work_turns_slow():
    handlers = Handlers()
    async with serving(handlers) as (client, worker):
        slow_ids = (await client.submit_tasks([Task("thread")] * 1_000 + [Task("slow")] * 6))[-6:]

        async def only_the_slots_are_leased():
            statuses = [(await client.get_task(each)).status for each in slow_ids]
            return statuses == ["in_progress"] * SLOTS + ["pending"] * 4 and worker.counts.returned

        await async_wait_until(only_the_slots_are_leased)
        await client.cancel_task(slow_ids.pop())
        handlers.release.set()
        assert set(await client.wait_for_results(slow_ids, 30)) == {b"1"}
        assert (await client.get_task(slow_ids[-1])).counters.releases == 0


async def test_prefetch_0_leases_only_the_slots():
    handlers, prefetched = Handlers(), []
    handlers.app.middleware(
        lambda call, context: prefetched.append(context._running.delivery.is_prefetched) or call()
    )

    @handlers.app.middleware
    async def unchanged(call, context):
        return await call()

    async with serving(handlers, prefetch=0) as (client, _):
        await client.wait_for_results(await client.submit_tasks([Task("thread")] * 300), 60)
    assert prefetched == [False] * 300
