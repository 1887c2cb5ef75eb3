"""Whose declared options count."""

from tests.integration.broker.engine.harness import FakePeer, spec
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
