"""Whose declared options count."""

import asyncio

from tests.integration.broker.engine.harness import FakePeer, spec
from tq.errors import BrokerUnavailable
from tq.messages import Deregister, GetTask, Register
from tq.messages.declared import DeclaredOptions
from tq.model.task import OMITS_ALL


def registration(age, queue, **fields):
    options = (DeclaredOptions("echo", queue), DeclaredOptions("unserved", queue))
    return Register(bytes([age]) * 16, "w", ("idle",), ("echo",), 1, task_options=options, **fields)


async def queue_of_a_submit(engine, task_type="echo"):
    engine.backend.default._sweep()
    await engine.submit(spec("other"))
    (task_id,) = await engine.submit(spec(task_type, omitted=OMITS_ALL))
    return (await engine.call(GetTask(task_id))).queue


async def test_the_options_are_those_of_the_worker_that_started_last(engine):
    old, new = FakePeer(), FakePeer()
    await engine.call(registration(2, "new"), new)
    await engine.call(registration(1, "old"), old)
    assert await queue_of_a_submit(engine) == "new"
    assert await queue_of_a_submit(engine, "unserved") == "default"

    await engine.call(Deregister(), new)
    assert await queue_of_a_submit(engine) == "old"

    await engine.call(Deregister(), old)
    assert await queue_of_a_submit(engine) == "old"

    await engine.call(registration(3, "default"), FakePeer())
    assert await queue_of_a_submit(engine) == "default"


async def test_a_submit_that_races_the_first_declaration_gets_its_options(engine):
    task = spec("echo", omitted=OMITS_ALL)

    await asyncio.gather(engine.call(registration(1, "new"), FakePeer()), engine.submit(task))

    assert (await engine.call(GetTask(task.task_id))).queue == "new"


async def test_a_worker_that_leaves_while_waiting_tasks_get_their_options_opens_no_session(engine):
    peer, replies = FakePeer(), []
    (task_id,) = await engine.submit(spec("echo", omitted=OMITS_ALL))
    engine.backend.default.handlers()[Register](peer, registration(1, "new"), replies.append)
    engine.backend.default.disconnected(peer)
    assert [type(each) for each in replies] == [BrokerUnavailable]

    await engine.call(registration(1, "new"), FakePeer())

    assert (await engine.call(GetTask(task_id))).queue == "new"
