"""Arguments are shown under the parameter names that workers declare."""

import asyncio
import json

import msgpack
import pytest

from tests.integration.broker.engine.harness import FakePeer, running_engine, spec
from tq.broker.replication.memory import MemoryLog
from tq.broker.storage.memory import MemoryStore
from tq.messages import Cancel, Deregister, GetTask, ListTasks, Register, SearchTasks, Settle, SettleItem
from tq.messages.workflows import AS_ARGUMENT, CHAIN
from tq.model.ids import new_id
from tq.model.parameters import Parameters
from tq.protocol.validate import check_request
from tq.worker.lease_keeper.sessions import KeptSession
from tq.worker.link.connection import WorkerIdentity
from tq.workflows.tree import Call, Composite, plan

OLD, NEW = Parameters(("order_id", "note"), 1), Parameters(("tenant", "order_id"), 1)


@pytest.fixture
async def engine():
    async with running_engine() as found:
        yield found


def order(*args):
    return spec("order", msgpack.packb([args, {}]))


async def connect(engine, parameters, capacity=0):
    peer, declared = FakePeer(), (("order", parameters),) if parameters else ()
    await engine.call(Register(new_id(), "w", ("default",), ("order",), capacity, parameters=declared), peer)
    return peer


async def summary(engine, task_id):
    page = await engine.call(ListTasks(with_arguments=True))
    return next(task.arguments for task in page.tasks if task.task_id == task_id)


async def submit_until_shown_as(engine, line):
    """The leader notices a closed session at its next sweep."""
    async with asyncio.timeout(60):
        while await summary(engine, task_id := (await engine.submit(order(7, "x")))[0]) != line:
            await engine.call(Cancel(task_id))
            engine.clock.advance(1)
            await asyncio.sleep(0.05)
    return task_id


async def test_names_outlast_their_worker_and_are_searched(engine):
    await engine.call(Deregister(), await connect(engine, OLD))
    (task_id,) = await engine.submit(order(7, "x"))

    assert await summary(engine, task_id) == "order_id=7, note='x'"
    assert (await engine.call(GetTask(task_id, with_payload=True))).parameters == (OLD,)
    for text in ("order_id=7", '"x"'):
        (found,) = (await engine.call(SearchTasks(argument=text))).tasks
        assert found.arguments == "order_id=7, note='x'"


@pytest.mark.parametrize(
    ("parameters", "line"), [(NEW, "tenant=7, order_id='x'"), (OLD, "order_id=7, note='x'")]
)
async def test_tasks_that_overlap_a_change_of_signature_get_no_names(engine, parameters, line):
    old = await connect(engine, OLD if parameters is NEW else None)
    (waiting,) = await engine.submit(order(7, "x"))
    await connect(engine, parameters)
    (during,) = await engine.submit(order(7, "x"))
    await engine.call(Deregister(), old)

    await submit_until_shown_as(engine, line)
    assert await summary(engine, waiting) == await summary(engine, during) == '7, "x"'


async def test_the_previous_result_of_a_member_takes_the_first_name(engine):
    first, second = order(1), order("x")
    (part,) = plan(Composite(CHAIN, (Call(first, AS_ARGUMENT), Call(second, AS_ARGUMENT))), new_id)
    await engine.call(part)
    worker = await connect(engine, OLD, capacity=1)
    (running,) = await worker.delivered(1)
    await engine.submit(spec())  # commits after the declaration
    read = GetTask(second.task_id, with_payload=True)
    assert await summary(engine, first.task_id) == "order_id=1"
    assert (await engine.call(read)).parameters == (OLD.without_first(),)

    await engine.call(Settle((SettleItem(running.task_id, running.token, result=b"\x07"),)), worker)
    await worker.delivered(1)
    assert await summary(engine, second.task_id) == "note='x'"
    assert (await engine.call(read)).parameters == (OLD,)


def keepers_registration(worker):
    """What the lease keeper of a killed or stalled worker sends. It receives the identity as JSON."""
    identity = WorkerIdentity(
        worker.session_id,
        "w",
        worker.queues,
        worker.task_types,
        15_000,
        "",
        1,
        "",
        parameters=worker.parameters,
    )
    received = json.loads(json.dumps(identity._asdict() | {"session_id": worker.session_id.hex()}))
    return check_request(KeptSession(received, ()).register)


@pytest.mark.parametrize("case", ["resumed", "already closed"])
async def test_names_outlast_a_worker_and_broker_that_are_killed_together(case):
    store, log, peer = MemoryStore(), MemoryLog(), FakePeer()
    worker = Register(new_id(), "w", ("default",), ("order",), 1, parameters=(("order", OLD),))
    async with running_engine(store=store, log=log) as engine:
        await engine.call(worker, peer)
        task_ids = await engine.submit(order(7, "x"), order(7, "x"))
        if case == "already closed":
            await engine.call(Deregister(), peer)

    async with running_engine(store=store, log=log) as engine:
        keeper = keepers_registration(worker)
        await engine.call(keeper, FakePeer())
        task_ids += await engine.submit(order(7, "x"))  # commits after any declaration

    async with running_engine(store=store, log=log) as engine:
        assert {await summary(engine, task_id) for task_id in task_ids} == {"order_id=7, note='x'"}
