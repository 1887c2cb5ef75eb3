"""Batches on a worker with a real broker: collecting, sharing slots, stopping and draining."""

import asyncio
import threading

import pytest

from tests.integration.worker.harness import worker_of_broker
from tests.support.waiting import DEADLINE_S, async_wait_until
from tq import App, Breaker, Concurrency, Rate, Snooze, TaskFailed, current
from tq.clock import ManualClock
from tq.testing.memory_broker import MemoryBroker

NEVER = "1h"


@pytest.fixture
def broker():
    with MemoryBroker() as broker:
        yield broker


@pytest.fixture
async def app(broker):
    app = App(broker.address)
    yield app
    await app.aclose()
    app.close()


@pytest.fixture
def gate():
    gate = threading.Event()
    yield gate
    gate.set()


def items(count):
    return [(number,) for number in range(count)]


async def results(handles):
    return [await handle.aresult(DEADLINE_S) for handle in handles]


async def until_status(handles, status):
    await async_wait_until(lambda: all(handle.status() == status for handle in handles))


@pytest.mark.parametrize("concurrency", [1, 4, "auto"])
async def test_batches_are_full_whatever_the_concurrency(app, broker, concurrency):
    @app.batch(size=100, wait=NEVER)
    def in_thread(numbers):
        return [(number, len(numbers)) for number in numbers]

    @app.batch(size=50, wait=NEVER)
    async def on_loop(numbers):
        return [len(numbers)] * len(numbers)

    first, second = in_thread.send_many(items(600)), on_loop.send_many(items(100))
    async with worker_of_broker(app, broker.address, concurrency=concurrency) as worker:
        assert await results(first) == [[number, 100] for number in range(600)]
        assert await results(second) == [50] * 100
        assert worker.counts.completed == 700


@pytest.mark.parametrize("ordinary", [["plain"], []], ids=["mixed", "only batches"])
async def test_a_worker_with_batch_handlers_is_one_worker_with_its_own_slots(app, broker, gate, ordinary):
    @app.batch(name="big", size=50, wait=NEVER)
    def big(numbers):
        gate.wait(DEADLINE_S)
        return numbers

    app.batch(name="small", size=3)(lambda numbers: numbers)
    for name in ordinary:
        app.task(name=name)(lambda: None)
    client = app.client
    async with worker_of_broker(app, broker.address, concurrency=4, release="v1"):
        handles = big.send_many(items(100))
        await until_status(handles, "in_progress")
        await async_wait_until(
            lambda: sum(len(each.task_types) for each in client.workers()) == 2 + len(ordinary)
        )
        (worker,) = client.workers()
        assert (worker.status, worker.busy_slots, worker.capacity) == ("active", 2, 4)
        assert (len(worker.task_ids), set(worker.task_types)) == (100, {"big", "small", *ordinary})
        assert client.stats().worker_count == client.health().connected_workers == 1
        assert [each.workers for each in client.releases().releases] == [1]
        gate.set()
        await results(handles)
        assert client.workers()[0].completed == 100
    assert client.stats().worker_count == client.releases().releases[0].workers == 0


async def test_a_partial_batch_starts_after_the_wait(app, broker):
    count = app.batch(name="count", wait=0.05)(lambda numbers: [len(numbers)] * len(numbers))
    async with worker_of_broker(app, broker.address):
        assert await results(count.send_many(items(3))) == [3] * 3
        assert await results([count.send(1)]) == [1]


async def test_waiting_items_keep_their_leases_beyond_their_timeout(app, broker):
    attempts = app.batch(name="attempts", size=2, wait=NEVER, timeout="30s")(
        lambda _: [current().attempt] * 2
    )
    ping = app.task(name="ping")(lambda: None)
    async with worker_of_broker(app, broker.address, heartbeat_ms=3_600_000):
        first = attempts.send(1)
        await until_status([first], "in_progress")
        await async_wait_until(lambda: (broker.next_timer_ms() or 0) > broker.clock.now_ms() + 120_000)
        broker.advance("2m")
        assert await results([first, attempts.send(2), ping.send()]) == [1, 1, None]


@pytest.mark.parametrize("options", [{"concurrency": 1}, {"concurrency": "auto", "max_concurrency": 1}])
async def test_batches_and_ordinary_tasks_take_turns_in_one_slot(app, broker, options):
    running, order, overlaps = [], [], []

    async def occupy(name):
        overlaps.extend(running)
        running.append(name)
        order.append(name)
        await asyncio.sleep(0.005)
        running.pop()

    @app.task
    def single(number):
        asyncio.run(occupy("single"))

    @app.batch(size=5, wait=NEVER)
    async def many(numbers):
        await occupy("many")

    app.client.pause_queue("default")
    handles = single.send_many(items(20)) + many.send_many(items(100))
    async with worker_of_broker(app, broker.address, **options) as worker:
        await async_wait_until(lambda: bool(worker.counts.connected))
        app.client.resume_queue("default")
        await results(handles)
    assert (overlaps, order.count("many")) == ([], 20)
    assert order not in (sorted(order), sorted(order, reverse=True))


@pytest.mark.parametrize("rate", [None, Rate("2/d", burst=2)])
async def test_items_without_a_slot_are_returned_and_run_when_it_is_their_turn(app, broker, gate, rate):
    order = []
    block = app.task(name="block")(lambda: order.append("block") or gate.wait())
    write = app.batch(name="write", size=2, rate=rate)(
        lambda _: order.append("write") or [current().attempt] * 2
    )
    async with worker_of_broker(app, broker.address, concurrency=1, prefetch=0) as worker:
        blockers = [block.send(), block.send()]
        await async_wait_until(lambda: order == ["block"])
        handles = write.send_many(items(2))
        await async_wait_until(lambda: worker.counts.returned == 2)
        await until_status(handles, "pending")
        gate.set()
        assert await results(handles + blockers) == [1, 1, True, True]
    assert order == ["block", "write", "block"]


async def test_a_task_without_a_slot_is_returned_and_runs_when_it_is_its_turn(app, broker, gate):
    order = []
    single = app.task(name="single")(lambda: order.append("single") or current().attempt)
    block = app.batch(name="block", size=1)(lambda _: order.append("block") or [gate.wait()])
    async with worker_of_broker(app, broker.address, concurrency=1) as worker:
        blockers = block.send_many(items(2))
        await async_wait_until(lambda: order == ["block"])
        handle = single.send()
        await async_wait_until(lambda: worker.counts.returned == 1)
        await until_status([handle], "pending")
        gate.set()
        assert await results([handle, *blockers]) == [1, True, True]
    assert order == ["block", "single", "block"]


async def test_cancelling_an_item_leaves_the_others_alone(app, broker, gate):
    calls = []

    @app.batch(size=3, wait=NEVER)
    def write(numbers):
        calls.append(numbers)
        gate.wait()
        return [current().cancelled] * 3

    async with worker_of_broker(app, broker.address, concurrency=1) as worker:
        waiting = write.send(9)
        await until_status([waiting], "in_progress")
        waiting.cancel(force=True)
        running, *others = write.send_many(items(3))
        await async_wait_until(lambda: bool(calls))
        running.cancel(force=True)
        gate.set()
        assert await results(others) == [False, False]
        assert (calls, running.status(), worker.counts.retried) == ([[0, 1, 2]], "cancelled", 0)


async def test_cancelling_every_item_stops_the_handler(app, broker):
    @app.batch(size=2, wait=NEVER)
    async def hang(numbers):
        await asyncio.Event().wait()

    async with worker_of_broker(app, broker.address) as worker:
        handles = hang.send_many(items(2))
        await async_wait_until(lambda: worker.counts.running == 1)
        for handle in handles:
            handle.cancel(force=True)
        await async_wait_until(lambda: worker.counts.running == 0)


async def test_the_shortest_timeout_ends_the_batch_and_fails_only_its_own_items(app, broker):
    @app.batch(size=2, wait=NEVER, max_retries=0)
    async def write(names):
        if "hasty" in names:
            await asyncio.Event().wait()

    hasty, patient = write.options(timeout=0.1).send("hasty"), write.send("patient")
    async with worker_of_broker(app, broker.address):
        with pytest.raises(TaskFailed, match="ran longer than its time limit"):
            await hasty.aresult(DEADLINE_S)
        assert await results([patient, write.send("late")]) == [None, None]


async def test_a_drain_finishes_the_running_batch_and_returns_the_waiting_items(app, broker, gate):
    write = app.batch(name="write", size=2, wait=NEVER)(lambda _: [gate.wait()] * 2)
    *running, waiting = write.send_many(items(3))
    async with worker_of_broker(app, broker.address) as worker:
        await async_wait_until(lambda: worker.counts.running == 1)
        worker.drain()
        await until_status([waiting], "pending")
        gate.set()
        assert await results(running) == [True, True]
    assert waiting.info().attempts == ()


async def test_a_stop_requeues_the_running_batch_without_using_a_retry(app, broker):
    @app.batch(size=2, max_retries=0)
    async def hang(numbers):
        await asyncio.Event().wait()

    handles = hang.send_many(items(2))
    async with worker_of_broker(app, broker.address) as worker:
        await async_wait_until(lambda: worker.counts.running == 1)
    assert [handle.status() for handle in handles] == ["pending"] * 2


@pytest.mark.parametrize("options", [{"burst": True}, {"max_tasks": 3}])
async def test_a_worker_that_is_about_to_exit_does_not_wait_for_a_full_batch(app, broker, options):
    count = app.batch(name="count", wait=NEVER)(lambda numbers: [len(numbers)] * len(numbers))
    handles = count.send_many(items(3))
    async with worker_of_broker(app, broker.address, **options) as worker:
        assert await results(handles) == [3] * 3
        await async_wait_until(lambda: not worker.counts.connected)


async def test_items_that_reach_the_session_of_a_fallback_still_run(app, broker):
    double = app.batch(name="double", wait=0)(lambda numbers: [2 * number for number in numbers])
    app.fallback(lambda payload: b"fallback")
    async with worker_of_broker(app, broker.address):
        assert await results(double.send_many(items(50))) == list(range(0, 100, 2))


@pytest.mark.parametrize("is_raised", [True, False])
async def test_a_pause_stops_the_items_that_workers_have_collected(app, broker, gate, is_raised):
    calls, llm = [], Rate("1000/s", name="llm", burst=100)

    @app.batch(size=2, wait=NEVER, rate=llm)
    def first(numbers):
        calls.append("first")
        if len(calls) > 1:
            return None
        gate.wait()
        if is_raised:
            raise Snooze("1m", pause="llm")
        return [Snooze("1m", pause="llm"), Snooze("1m")]

    second = app.batch(name="second", size=2, wait=NEVER, rate=llm)(lambda _: calls.append("second"))
    async with worker_of_broker(app, broker.address, concurrency=1, heartbeat_ms=3_600_000) as worker:
        pausing = first.send_many(items(2))
        await async_wait_until(lambda: bool(calls))
        collected = second.send_many(items(2))
        # On a stalled machine they have already waited too long for the slot.
        await async_wait_until(lambda: collected[-1].status() == "in_progress" or worker.counts.returned > 0)
        gate.set()
        await until_status(pausing, "scheduled")
        await until_status(collected, "pending")
        assert calls == ["first"]
        broker.advance("61s")
        assert await results(pausing + collected) == [None] * 4


async def test_collected_items_go_back_when_their_queue_is_paused(app, broker):
    write = app.batch(name="write", size=2, wait=NEVER)(lambda _: [current().attempt] * 2)
    async with worker_of_broker(app, broker.address):
        first = write.send(1)
        await until_status([first], "in_progress")
        app.client.pause_queue("default")
        await until_status([first], "pending")
        app.client.resume_queue("default")
        assert await results([first, write.send(2)]) == [1, 1]


async def test_a_collected_item_expires(app, broker):
    write = app.batch(name="write", size=2, wait=NEVER)(lambda numbers: [numbers] * 2)
    async with worker_of_broker(app, broker.address, heartbeat_ms=3_600_000) as worker:
        late = write.options(expires=0.05).send(0)
        await async_wait_until(lambda: worker.counts.returned > 0)
        # Until its clock moves, the broker leases the item again and again. Moving it further than the
        # expiry could end such a lease, which counts as an attempt, and only a first attempt expires.
        broker.advance(late.info().expires_at.timestamp() - broker.clock.now_ms() / 1000 + 0.01)
        await until_status([late], "expired")
        assert await results(write.options(expires="1d").send_many([(1,), (2,)])) == [[1, 2]] * 2


@pytest.mark.parametrize(("limit", "size"), [(Concurrency(3), 3), (Concurrency(1, ordered=True), 1)])
async def test_a_batch_does_not_wait_for_items_that_a_limit_holds(app, broker, limit, size):
    count = app.batch(name="count", wait=NEVER, concurrency=limit)(lambda all_: [len(all_)] * len(all_))
    handles = count.send_many(items(6))
    async with worker_of_broker(app, broker.address):
        assert await results(handles) == [size] * 6


async def test_a_full_key_without_a_backlog_lets_the_batch_wait_for_other_keys(app, broker):
    @app.batch(size=2, wait=NEVER, concurrency=Concurrency(1, key="{numbers}"))
    def count(numbers):
        return [len(numbers)] * len(numbers)

    async with worker_of_broker(app, broker.address):
        first = count.send(1)
        await until_status([first], "in_progress")
        assert await results([first, count.send(2)]) == [2, 2]


async def test_a_probe_does_not_wait_for_a_full_batch(app, broker):
    @app.batch(size=2, wait=NEVER, max_retries=0, breaker=Breaker(2, 0.01))
    def write(names):
        return [OSError() if name == "down" else name for name in names]

    async with worker_of_broker(app, broker.address):
        await until_status(write.send_many([("down",)] * 2), "dead_letter")
        broker.advance("1s")
        assert await results([write.send("probe")]) == ["probe"]


@pytest.mark.parametrize("kind", ["async", "thread"])
async def test_only_the_item_that_hangs_runs_out_of_time(app, broker, kind):
    clock = ManualClock()

    async def hang(names):
        if "slow" in names:
            clock.advance(10_000)
            context = current()
            await async_wait_until(lambda: context.cancelled)

    handler = hang if kind == "async" else lambda names: asyncio.run(hang(names))
    write = app.batch(name="write", size=3, wait=NEVER, max_retries=0, split=True, timeout=5)(handler)
    first, slow, last = write.send_many([("first",), ("slow",), ("last",)])
    async with worker_of_broker(app, broker.address, clock=clock):
        assert await results([first, last]) == [None, None]
        with pytest.raises(TaskFailed, match="ran longer than its time limit"):
            await slow.aresult(DEADLINE_S)


async def test_the_waiting_items_of_a_split_batch_can_be_cancelled_and_are_returned_by_a_drain(
    app, broker, gate
):
    calls = []

    @app.batch(size=4, wait=NEVER, max_retries=0, split=True)
    def write(numbers):
        calls.append(numbers)
        if len(calls) == 1:
            raise OSError("a row is bad")
        gate.wait(DEADLINE_S)

    handles = write.send_many(items(4))
    async with worker_of_broker(app, broker.address) as worker:
        await async_wait_until(lambda: len(calls) == 2)
        handles[2].cancel(force=True)
        await async_wait_until(lambda: worker._sessions.members[0].held == 3)
        worker.drain()
        await until_status(handles[3:], "pending")
        gate.set()
        await results(handles[:2])
    assert calls == [[0, 1, 2, 3], [0, 1]]
    assert [handle.status() for handle in handles[2:]] == ["cancelled", "pending"]
