"""Registration, reconnection and draining."""

import asyncio
import threading

import pytest

from tests.integration.worker import victim
from tests.integration.worker.broker_double import BrokerDouble
from tests.integration.worker.harness import running_worker
from tests.support.logged import logged
from tests.support.waiting import async_wait_until
from tq.app.app import App
from tq.app.context import current
from tq.app.values.serialization import pack_arguments
from tq.dialling.selector import parse_addresses
from tq.errors import AuthenticationFailed, NotLeader
from tq.messages import Deliver, Deregister, Register, Request, SetCapacity
from tq.model.task import Cause
from tq.worker.link.connection import ConnectOptions
from tq.worker.runtime import EXIT_OK, EXIT_REFUSED, EXIT_RESTART, Worker, WorkerOptions

NO_ARGUMENTS = pack_arguments((), {}, of="test")


class Gates:
    """An App with a task that waits until the test lets it go on."""

    def __init__(self) -> None:
        self.open = asyncio.Event()
        self.loop: asyncio.AbstractEventLoop | None = None
        self.runs = 0
        self.app = App()

        @self.app.task(name="gated", queue="mail")
        async def gated() -> int:
            self.runs += 1
            self.loop = asyncio.get_running_loop()
            await self.open.wait()
            return self.runs

    def let_go(self) -> None:
        assert self.loop is not None
        self.loop.call_soon_threadsafe(self.open.set)


async def test_a_worker_registers_its_types_queues_and_slots() -> None:
    async with running_worker(Gates().app, WorkerOptions(concurrency=7, worker_id="w1")) as it:
        (register,) = it.broker.of_type(Register)
        assert isinstance(register, Register)
        assert (register.worker_id, register.capacity) == ("w1", 7)
        assert (register.queues, register.task_types) == (("default", "mail"), ("gated",))


async def test_running_work_survives_a_lost_connection_and_settles_after_it() -> None:
    gates = Gates()
    async with running_worker(gates.app) as it:
        key = it.broker.submit("gated", NO_ARGUMENTS)
        await async_wait_until(lambda: gates.runs == 1)
        it.broker.drop_connections()
        await it.broker.until(lambda: it.broker.registrations == 2)
        first, second = it.broker.of_type(Register)
        assert first.session_id == second.session_id
        assert second.holds == (key,)
        gates.let_go()
        assert (await it.broker.settlement(key)).cause == Cause.DONE
        assert gates.runs == 1


async def test_interrupted_settle_is_resent_after_reconnecting() -> None:
    gates = Gates()
    gates.open.set()
    async with running_worker(gates.app) as it:
        it.broker.settle_gate.clear()
        key = it.broker.submit("gated", NO_ARGUMENTS)
        await it.broker.until(lambda: len(it.broker.settle_frames) == 1)
        it.broker.drop_connections()
        await it.broker.until(lambda: it.broker.registrations == 2)
        assert it.broker.of_type(Register)[1].holds == (key,)
        it.broker.settle_gate.set()
        await async_wait_until(lambda: it.worker.counts.unsettled == 0)
        assert it.broker.settled[key].cause == Cause.DONE
        assert gates.runs == 1


async def test_a_task_reported_lost_is_cancelled() -> None:
    gates = Gates()
    async with running_worker(gates.app) as it:
        key = it.broker.submit("gated", NO_ARGUMENTS)
        await async_wait_until(lambda: gates.runs == 1)
        it.broker.lost.add(key)
        it.broker.drop_connections()
        await it.broker.until(lambda: bool(it.broker.settle_frames))
        (item,) = it.broker.settle_frames[0].items
        assert ((item.task_id, item.token), item.cause) == (key, Cause.LEASE_LOST)


async def test_a_task_that_was_delivered_again_runs_once() -> None:
    gates = Gates()
    async with running_worker(gates.app) as it:
        key = it.broker.submit("gated", NO_ARGUMENTS)
        await async_wait_until(lambda: gates.runs == 1)
        it.broker.peers[0].push(Deliver((it.broker.leased[key],)))
        gates.let_go()
        await it.broker.settlement(key)
        assert gates.runs == 1


async def test_the_leaders_hint_is_followed() -> None:
    follower, leader = BrokerDouble(), BrokerDouble()
    leader_address = await leader.start()
    follower.refuse = lambda request: NotLeader(leader=leader_address)
    follower_address = await follower.start()
    dialing = ConnectOptions(parse_addresses(follower_address), "", None)
    worker = Worker(Gates().app, WorkerOptions(), dialing)
    ended = asyncio.get_running_loop().create_task(worker.run())
    await leader.until(lambda: leader.registrations == 1)
    worker.drain()
    assert await ended == EXIT_OK
    await follower.stop()
    await leader.stop()


async def test_rejected_worker_exits() -> None:
    broker = BrokerDouble()
    broker.refuse = lambda request: AuthenticationFailed() if isinstance(request, Register) else None
    async with running_worker(Gates().app, broker=broker) as it:
        assert await it.exit_code() == EXIT_REFUSED


async def test_a_drain_takes_no_new_work_and_finishes_what_runs() -> None:
    gates = Gates()
    async with running_worker(gates.app) as it:
        key = it.broker.submit("gated", NO_ARGUMENTS)
        await async_wait_until(lambda: gates.runs == 1)
        it.worker.drain()
        await it.broker.until(lambda: bool(it.broker.of_type(SetCapacity)))
        late = it.broker.submit("gated", NO_ARGUMENTS)
        gates.let_go()
        assert await it.exit_code() == EXIT_OK
        assert it.broker.settled[key].cause == Cause.DONE
        assert late not in it.broker.leased
        assert it.broker.of_type(SetCapacity) == [SetCapacity(0, is_draining=True)]
        assert len(it.broker.of_type(Deregister)) == 1


def hand_out_as_the_drain_begins(broker: BrokerDouble) -> list[tuple[bytes, int]]:
    """Deliver a task just as the broker receives the drain. Its key is added to the returned list."""
    keys: list[tuple[bytes, int]] = []

    def on_request(request: Request) -> None:
        if isinstance(request, SetCapacity):
            keys.append(broker.submit("gated", NO_ARGUMENTS))

    broker.refuse = on_request
    return keys


async def test_a_task_that_comes_while_a_drain_waits_for_the_broker_is_finished() -> None:
    gates = Gates()
    gates.app.task(name="quick")(lambda: None)
    async with running_worker(gates.app) as it:
        late = hand_out_as_the_drain_begins(it.broker)
        it.broker.settle_gate.clear()
        it.broker.submit("quick", NO_ARGUMENTS)
        await it.broker.until(lambda: bool(it.broker.settle_frames))
        it.worker.drain()
        await async_wait_until(lambda: gates.runs == 1)
        it.broker.settle_gate.set()
        await async_wait_until(lambda: it.worker.counts.unsettled == 0)
        gates.let_go()
        assert await it.exit_code() == EXIT_OK
        assert it.broker.settled[late[0]].cause == Cause.DONE


async def test_task_delivered_after_deregistering_is_not_started() -> None:
    gates = Gates()
    async with running_worker(gates.app) as it:
        late = hand_out_as_the_drain_begins(it.broker)
        it.worker.drain()
        assert await it.exit_code() == EXIT_OK
        assert (len(late), gates.runs) == (1, 0)


@pytest.mark.parametrize("is_hurried", [False, True])
async def test_running_tasks_are_requeued_after_the_grace_period_or_a_second_signal(is_hurried: bool) -> None:
    gates = Gates()
    async with running_worker(gates.app, WorkerOptions(grace_s=600.0 if is_hurried else 0.1)) as it:
        key = it.broker.submit("gated", NO_ARGUMENTS)
        await async_wait_until(lambda: gates.runs == 1)
        it.worker.drain()
        if is_hurried:
            it.worker.stop_now()
        assert await it.exit_code() == EXIT_OK
        outcome = it.broker.settled[key]
        assert (outcome.cause, outcome.delay_ms) == (Cause.RELEASED, 0)


async def test_a_drain_survives_a_broker_that_comes_back() -> None:
    gates = Gates()
    async with running_worker(gates.app) as it:
        key = it.broker.submit("gated", NO_ARGUMENTS)
        await async_wait_until(lambda: gates.runs == 1)
        it.worker.drain()
        it.broker.drop_connections()
        await it.broker.until(lambda: it.broker.registrations == 2)
        assert it.broker.of_type(Register)[1].capacity == 0
        gates.let_go()
        assert await it.exit_code() == EXIT_OK
        assert it.broker.settled[key].cause == Cause.DONE


async def test_burst_ends_when_the_queues_are_empty() -> None:
    gates = Gates()
    gates.open.set()
    broker = BrokerDouble()
    keys = [broker.submit("gated", NO_ARGUMENTS) for _ in range(20)]
    async with running_worker(gates.app, WorkerOptions(burst=True), broker) as it:
        assert await it.exit_code() == EXIT_OK
        assert broker.settled.keys() == set(keys)


async def test_early_deregister_reply_logs_no_warning() -> None:
    with logged("warning") as kept:
        async with running_worker(Gates().app) as it:
            it.broker.capacity_gate.clear()
            it.worker.drain()
            assert await it.exit_code() == EXIT_OK
            assert it.broker.of_type(SetCapacity)
    assert not kept.text


async def test_too_many_abandoned_handlers_end_the_worker_for_a_fresh_start(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("tq.worker.slots.consumer.ABANDONED_MAX", 2)

    options = WorkerOptions(concurrency=4, app_path=victim.PATH)
    async with running_worker(victim.make_app(), options) as it:
        for _ in range(2):
            it.broker.submit("async.swallow_async", NO_ARGUMENTS, timeout_ms=100)
        assert await it.exit_code() == EXIT_RESTART


async def test_extension_moves_the_local_deadline() -> None:
    gates = Gates()

    is_extended = threading.Event()

    @gates.app.task(name="extended")
    async def extended() -> None:
        current().extend(30)
        is_extended.set()
        await gates.open.wait()

    async with running_worker(gates.app) as it:
        longer = it.broker.submit("extended", NO_ARGUMENTS, timeout_ms=1_000)
        await async_wait_until(is_extended.is_set)
        control = it.broker.submit("gated", NO_ARGUMENTS, timeout_ms=1_000)
        assert (await it.broker.settlement(control)).cause == Cause.TIMEOUT
        assert it.worker.counts.running == 1
        gates.let_go()
        assert (await it.broker.settlement(longer)).cause == Cause.DONE


async def test_an_extension_of_a_lost_lease_stops_the_task_and_frees_its_slot() -> None:
    gates = Gates()

    @gates.app.task(name="extended")
    async def extended() -> None:
        gates.loop = asyncio.get_running_loop()
        await gates.open.wait()
        current().extend(30)
        await asyncio.Event().wait()

    async with running_worker(gates.app, WorkerOptions(concurrency=1)) as it:
        key = it.broker.submit("extended", NO_ARGUMENTS)
        await async_wait_until(lambda: gates.loop is not None)
        it.broker.revoke(key)
        gates.let_go()
        after = it.broker.submit("gated", NO_ARGUMENTS)
        assert (await it.broker.settlement(after)).cause == Cause.DONE
        assert key not in it.broker.settled


async def test_stop_works_while_a_startup_hook_hangs() -> None:
    gates = Gates()
    gates.app.on_startup(asyncio.Event().wait)
    worker = Worker(gates.app, WorkerOptions(), ConnectOptions(parse_addresses("127.0.0.1:1"), "", None))
    worker.drain()
    assert await worker.run() == EXIT_OK


async def test_stop_works_while_the_broker_is_unreachable() -> None:
    worker = Worker(Gates().app, WorkerOptions(), ConnectOptions(parse_addresses("127.0.0.1:1"), "", None))
    asyncio.get_running_loop().call_later(0.3, worker.drain)
    assert await worker.run() == EXIT_OK
