"""What counts toward `max_abandoned`."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.integration.worker.harness import running_worker
from tests.support.waiting import DEADLINE_S, async_wait_until
from tq import App, Cause
from tq.worker.executors.base import ABANDON_AFTER_MS
from tq.worker.runtime import EXIT_OK, WorkerOptions
from tq.worker.slots.consumer import SWEEP_S


class HungCalls:
    """An App whose tasks each make one call, which blocks until its event in `calls` is set."""

    def __init__(self):
        self.app = App()
        self.calls = []
        self.app.handler("thread")(self.hang)

        @self.app.handler("pool")
        async def in_pool(payload):
            return await asyncio.to_thread(self.hang, payload)

        @self.app.handler("awaited_pool")
        def wait_for_pool(payload):
            with ThreadPoolExecutor(1) as pool:
                pool.submit(self.hang, payload)
                pool.submit(bytes)  # it only waits for its turn

    def hang(self, payload):
        self.calls.append(answered := threading.Event())
        answered.wait(DEADLINE_S)
        return b""

    async def start(self, it, name):
        before = len(self.calls)
        key = it.broker.submit(name)
        await async_wait_until(lambda: len(self.calls) > before)
        return key

    async def abandon(self, it, name):
        it.broker.abort(key := await self.start(it, name))
        await it.broker.settlement(key)
        if name == "pool":  # the worker's timer is on this loop, and comes first
            await asyncio.sleep(ABANDON_AFTER_MS / 1000)
        await asyncio.sleep(2 * SWEEP_S)


@pytest.fixture
def hung():
    yield (made := HungCalls())
    for each in made.calls:
        each.set()


@pytest.mark.parametrize("name", ["thread", "pool", "awaited_pool"])
async def test_the_worker_ends_at_the_limit_once_its_running_tasks_have_finished(hung, name):
    async with running_worker(hung.app, WorkerOptions(max_abandoned=2, grace_s=0)) as it:
        running = await hung.start(it, "thread")
        await hung.abandon(it, name)
        assert not it.worker.is_recycling

        await hung.abandon(it, name)
        assert it.worker.is_recycling
        hung.calls[0].set()

        assert (await it.broker.settlement(running)).cause == Cause.DONE
        assert await it.exit_code() == EXIT_OK


async def test_a_call_that_has_ended_no_longer_counts(hung):
    async with running_worker(hung.app, WorkerOptions(max_abandoned=2)) as it:
        await hung.abandon(it, "thread")
        hung.calls[0].set()
        await async_wait_until(lambda: not it.worker.counts.abandoned)
        await hung.abandon(it, "thread")

        assert not it.worker.is_recycling


async def test_a_call_in_a_pool_first_gets_time_to_end(hung, monkeypatch):
    monkeypatch.setattr("tq.worker.slots.abandoned_calls.ABANDON_AFTER_MS", DEADLINE_S * 1000)
    async with running_worker(hung.app, WorkerOptions(max_abandoned=1)) as it:
        await hung.abandon(it, "pool")

        assert not it.worker.is_recycling


async def test_without_it_nothing_is_replaced_and_pools_do_not_count_toward_a_restart(hung, monkeypatch):
    monkeypatch.setattr("tq.worker.slots.consumer.ABANDONED_MAX", 2)
    async with running_worker(hung.app) as it:
        await hung.abandon(it, "pool")
        await hung.abandon(it, "thread")

        assert it.worker.is_ready and not it.worker.is_recycling
