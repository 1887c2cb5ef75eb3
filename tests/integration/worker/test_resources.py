"""Resources on a worker: openings outside the time limit, and resets beside running tasks."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import msgpack
import pytest

from tests.integration.worker.harness import running_worker
from tests.support.logged import logged
from tests.support.waiting import async_wait_until, wait_until
from tq import App, current
from tq.app.resources import values, waits
from tq.app.values.serialization import pack_arguments
from tq.clock import ManualClock
from tq.messages import Extend
from tq.model.task import Cause, lease_ms
from tq.worker.runtime import WorkerOptions

TIMEOUT_MS = 60_000
PAUSE_MS = int(waits.PAUSE_S_MAX * 1000)
USES = ["thread", "blocking", "aget"]


class Model:
    """An App whose resource opens while `may_open` is set, and whose tasks hold it until they are let go."""

    def __init__(self, *, is_async=False):
        self.app = app = App()
        self.clock = ManualClock()
        self.events, self.contexts, self.holding, self.let_go = [], {}, set(), set()
        self.may_open = threading.Event()
        self.may_open.set()

        def model():
            number = self._begin_opening()
            while not self.may_open.wait(0.001):  # in Python code, so that an interrupt would arrive
                pass
            yield number
            self.events.append(f"close {number}")

        async def engine():
            number = self._begin_opening()
            await async_wait_until(self.may_open.is_set)
            yield number
            self.events.append(f"close {number}")

        self.resource = resource = app.resource(engine if is_async else model)

        @app.task(name="thread")
        def in_thread(name="", resets=False):
            self.contexts[name] = current()
            number = resource.get()
            wait_until(lambda: not self._holds(name))
            return self._end(number, resets)

        async def on_loop(name="", resets=False):
            self.contexts[name] = current()
            number = await resource.aget() if current().task_type == "aget" else resource.get()
            await async_wait_until(lambda: not self._holds(name))
            return self._end(number, resets)

        app.task(name="aget")(on_loop)
        app.task(name="blocking")(on_loop)

        @app.task(name="other")
        async def other():
            return await asyncio.to_thread(int)

    def _begin_opening(self):
        number = 1 + sum(event.startswith("open") for event in self.events)
        self.events.append(f"open {number}")
        return number

    def _holds(self, name):
        self.holding.add(name)
        return name.startswith("holder") and name not in self.let_go

    def _end(self, number, resets):
        if resets:
            self.resource.reset()
        return number

    def worker(self, slots=4):
        return running_worker(self.app, WorkerOptions(concurrency=slots), clock=self.clock)

    async def until_waiting(self, *names):
        await async_wait_until(lambda: all(name in self.contexts for name in names))
        await async_wait_until(
            lambda: all(self.contexts[name].remaining > TIMEOUT_MS / 1000 for name in names)
        )


def send(it, task_type, *args):
    return it.broker.submit(task_type, pack_arguments(args, {}, of="test"), timeout_ms=TIMEOUT_MS)


async def result(it, key):
    settled = await it.broker.settlement(key)
    assert settled.cause == Cause.DONE, settled.error
    return msgpack.unpackb(settled.result)


def extensions(it, key):
    return [item[2] for request in it.broker.of_type(Extend) for item in request.items if item[:2] == key]


async def pass_time(model, ms):
    model.clock.advance(ms)
    await asyncio.sleep(0.25)  # gives the sweep a chance to stop something, which it must not


@pytest.fixture
def model():
    model = Model()
    model.may_open.clear()
    yield model
    model.may_open.set()
    model.app.resources.close_sync()


@pytest.mark.parametrize("use", USES)
async def test_an_opening_counts_toward_no_time_limit_or_lease(model, use):
    async with model.worker() as it:
        keys = [send(it, use, "first"), send(it, use, "second")]
        await async_wait_until(lambda: all(extensions(it, key) for key in keys))
        assert [extensions(it, key)[0] for key in keys] == 2 * [lease_ms(TIMEOUT_MS + PAUSE_MS)]
        await pass_time(model, 10 * TIMEOUT_MS)
        model.may_open.set()
        assert [await result(it, key) for key in keys] == [1, 1]
    assert model.events == ["open 1", "close 1"]


@pytest.mark.parametrize("use", USES)
async def test_the_time_limit_runs_again_once_the_resource_is_open(model, use):
    async with model.worker() as it:
        key = send(it, use, "holder")
        await model.until_waiting("holder")
        model.clock.advance(10 * TIMEOUT_MS)
        model.may_open.set()
        await async_wait_until(lambda: model.contexts["holder"].remaining == TIMEOUT_MS / 1000)
        await async_wait_until(lambda: extensions(it, key)[-1:] == [lease_ms(TIMEOUT_MS)])
        model.clock.advance(TIMEOUT_MS)
        assert (await it.broker.settlement(key)).cause == Cause.TIMEOUT


@pytest.mark.parametrize("stop", ["cancel", "time limit"])
@pytest.mark.parametrize("use", USES)
async def test_stopping_the_task_that_opens_leaves_the_opening_to_the_next(model, use, stop):
    async with model.worker() as it:
        first = send(it, use, "first")
        await async_wait_until(lambda: model.events and extensions(it, first))
        if stop == "cancel":
            it.broker.abort(first)
        else:
            model.clock.advance(TIMEOUT_MS + PAUSE_MS)
        await async_wait_until(lambda: model.contexts["first"].cancelled)
        await pass_time(model, 0)
        await async_wait_until(lambda: model.clock.advance(100) or first in it.broker.settled)
        stopped = it.broker.settled[first]
        assert stopped.cause == (Cause.CANCELLED if stop == "cancel" else Cause.TIMEOUT)
        assert f"waiting for resource {model.resource._spec.name}" in stopped.error
        model.may_open.set()
        assert await result(it, send(it, use)) == 1


@pytest.mark.parametrize("use", ["thread", "aget"])
async def test_a_task_that_waits_for_anothers_opening_can_be_cancelled(model, use):
    async with model.worker() as it:
        first = send(it, use, "first")
        await async_wait_until(lambda: model.events)
        second = send(it, use, "second")
        await model.until_waiting("second")
        it.broker.abort(second)
        assert (await it.broker.settlement(second)).cause == Cause.CANCELLED  # not abandoned: no time passes
        model.may_open.set()
        assert await result(it, first) == 1


async def test_waiting_tasks_take_no_threads_from_the_others(model):
    names = [str(number) for number in range(40)]
    async with model.worker(slots=41) as it:
        for name in names:
            send(it, "aget", name)
        await model.until_waiting(*names)
        assert await result(it, send(it, "other")) == 0


async def test_a_shutdown_requeues_the_waiting_tasks_and_ends_an_async_opening():
    model = Model(is_async=True)
    async with model.worker() as it:
        model.may_open.clear()
        model.resource.reset()
        key = send(it, "aget", "waiter")
        await model.until_waiting("waiter")
        await async_wait_until(lambda: "open 2" in model.events)
        it.worker.stop_now()
        assert (await it.broker.settlement(key)).cause == Cause.RELEASED
        assert await it.exit_code() == 0
    assert model.events == ["open 1", "close 1", "open 2"]


@pytest.mark.parametrize(("use", "is_async"), [("thread", False), ("aget", False), ("aget", True)])
async def test_a_replacement_opens_after_the_last_user_and_late_resets_leave_it_alone(use, is_async):
    model = Model(is_async=is_async)
    async with model.worker() as it:
        holders = [send(it, use, f"holder {number}", True) for number in range(2)]
        await async_wait_until(lambda: len(model.holding) == 2)
        assert await result(it, send(it, use, "breaks", True)) == 1
        waiter = send(it, use, "waiter")
        await model.until_waiting("waiter")
        model.let_go.add("holder 0")
        assert (await result(it, holders[0]), model.events) == (1, ["open 1"])
        model.let_go.add("holder 1")
        assert (await result(it, holders[1]), await result(it, waiter)) == (1, 2)
        assert model.events == ["open 1", "close 1", "open 2"]


@pytest.mark.parametrize("is_async", [False, True])
async def test_get_in_an_async_task_snoozes_during_a_reset(is_async):
    model = Model(is_async=is_async)
    async with model.worker() as it:
        send(it, "aget", "holder")
        await async_wait_until(lambda: model.holding)
        assert await result(it, send(it, "aget", "breaks", True)) == 1
        key = send(it, "blocking", "late")
        await async_wait_until(lambda: "late" in model.contexts)
        model.let_go.add("holder")
        assert (await it.broker.settlement(key)).cause == Cause.SNOOZED
        assert await result(it, send(it, "blocking")) == 2


async def test_an_abandoned_user_keeps_its_value_and_does_not_prevent_the_replacement(monkeypatch):
    monkeypatch.setattr(values, "STUCK_S_MAX", 0.01)
    model = Model()

    @model.app.task(name="hangs")
    async def hangs():
        model.holding.add(await model.resource.aget())
        while not model.let_go:
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(0.01)

    with logged("warning") as log:
        async with model.worker() as it:
            key = send(it, "hangs")
            await async_wait_until(lambda: model.holding)
            it.broker.abort(key)
            assert await result(it, send(it, "thread", "breaks", True)) == 1
            assert await result(it, send(it, "thread", "late")) == 2
            assert model.events == ["open 1", "open 2"]
            model.let_go.add("hangs")
            await async_wait_until(lambda: "close 1" in model.events)
    assert "beside its old value" in log.lines("resource_reset")[-1]["message"]


async def test_a_pool_thread_of_a_user_does_not_wait_for_that_user(monkeypatch):
    monkeypatch.setattr(values, "STUCK_S_MAX", 0.01)
    model = Model()

    @model.app.task(name="pooled")
    def pooled():
        model.holding.add(model.resource.get())
        wait_until(lambda: model.let_go)
        with ThreadPoolExecutor(1) as pool:
            return pool.submit(model.resource.get).result()

    async with model.worker() as it:
        key = send(it, "pooled")
        await async_wait_until(lambda: model.holding)
        assert await result(it, send(it, "thread", "breaks", True)) == 1
        model.let_go.add("pooled")
        assert await result(it, key) == 2


async def test_get_snoozes_instead_of_blocking_behind_an_opening_that_waits_for_its_loop():
    model = Model()

    @model.app.resource
    def pipeline():
        model.holding.add("pipeline")
        yield model.resource.get()

    @model.app.task(name="opens")
    def opens():
        return pipeline.get()

    @model.app.task(name="blocks")
    async def blocks():
        try:
            return pipeline.get()
        finally:
            model.let_go.add("holder")

    async with model.worker() as it:
        send(it, "aget", "holder")
        await async_wait_until(lambda: model.holding)
        assert await result(it, send(it, "thread", "breaks", True)) == 1
        opener = send(it, "opens")
        await async_wait_until(lambda: "pipeline" in model.holding)
        assert (await it.broker.settlement(send(it, "blocks"))).cause == Cause.SNOOZED
        assert await result(it, opener) == 2
        assert model.events == ["open 1", "close 1", "open 2"]
