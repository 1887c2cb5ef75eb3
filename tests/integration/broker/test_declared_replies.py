"""Exactly the operations that declare LARGE_REPLY get a reply that grows with the stored data."""

import msgpack
import pytest

from tests.integration.broker.engine.harness import FakePeer, spec
from tests.integration.broker.operations import Broker, every_operation
from tests.support.samples import ASKED, SAMPLES, publish
from tq import messages as m
from tq.broker.engine.backend import EngineSettings
from tq.broker.output.budget import SMALL_BYTES
from tq.broker.output.message_size import message_bytes
from tq.errors import TqError, Unsupported
from tq.messages.workflows import AS_PAYLOAD, CHAIN, GROUP, SIGNAL
from tq.model.ids import new_id
from tq.model.task import Cause
from tq.protocol.operations import Resource
from tq.workflows.tree import Call, Composite, plan

VALUE = bytes(2 * SMALL_BYTES)
NAMES = tuple(f"{number:03}{'n' * 100}" for number in range(60))


async def grow(broker):
    """Store many items, or large ones, of every kind."""
    call, state, engine = broker.call, broker.state, broker.engine
    worker = FakePeer()
    await engine.call(m.Register(new_id(), "other", NAMES, NAMES, len(NAMES) + 1), worker)
    await engine.submit(*[spec(task_type=name, queue=name, max_retries=0) for name in (*NAMES, NAMES[0])])
    done, *failed = await worker.delivered(len(NAMES) + 1)
    items = [m.SettleItem(task.task_id, task.token, Cause.ERROR, error=task.queue) for task in failed]
    await engine.call(m.Settle((m.SettleItem(done.task_id, done.token, result=VALUE), *items)), worker)
    state.completed, state.value_bytes = done.task_id, len(VALUE)
    (part,) = plan(Composite(GROUP, tuple(Call(spec(task_type=name)) for name in NAMES)), new_id)
    state.group, state.group_size = (await call(part)).task_id, len(NAMES)
    first, receiver = Call(spec(task_type=NAMES[0], queue=NAMES[0])), Call(spec(payload=b""), AS_PAYLOAD)
    await call(*plan(Composite(CHAIN, (first, receiver)), new_id))
    (running,) = await worker.delivered(1)
    await engine.call(m.Settle((m.SettleItem(running.task_id, running.token, result=VALUE),)), worker)
    state.receiver = receiver.task.task_id
    for name in NAMES:
        await call(m.SetLimit("queue", name, 1))
        await call(m.SetSchedule(m.ScheduleSpec(name, spec(), "@daily")))
        await call(m.KvPut(name, "", b""))
        await engine.call(m.Register(new_id(), name, ("idle",), ("idle",), 0, release=name[:100]), FakePeer())
        await call(m.SaveStep(m.StepRef(*state.lease, name)))
    await call(m.KvPut("key", "", VALUE))
    await call(m.Emit(*state.lease, 0, (VALUE,)))
    await call(publish(*state.lease, VALUE))
    await call(m.SaveStep(m.StepRef(*state.lease, "step"), VALUE))
    await call(m.Signal(state.lease[0], "signal", new_id(), VALUE))
    await call(m.AwaitStep(m.StepRef(*state.lease, "signal"), SIGNAL))
    await call(m.Signal(state.lease[0], "asked", ASKED, is_asked=True))
    await call(m.SaveStep(m.StepRef(*state.lease, "answer"), answer=m.NewAnswer(ASKED, value=VALUE)))
    await engine.submit(spec(payload=VALUE, priority=255))


@pytest.fixture
async def broker(monkeypatch, tmp_path):
    broker = Broker(EngineSettings(), monkeypatch, tmp_path)
    await broker.prepare()
    await grow(broker)
    yield broker
    await broker.engine.stop()
    assert not broker.engine.fatal


@every_operation
async def test_declaration_says_whether_the_reply_can_be_large(broker, operation):
    try:
        reply = await broker.call(SAMPLES[operation.request].for_large_reply(broker.state))
    except TqError as error:
        assert isinstance(error, Unsupported) or operation.request is m.Backup, error
        reply = m.Done()

    encoded_bytes = len(msgpack.packb(reply))
    assert encoded_bytes // 2 <= message_bytes(reply) <= 5 * encoded_bytes
    assert (message_bytes(reply) > SMALL_BYTES) == (Resource.LARGE_REPLY in operation.uses), (
        "correct the declaration, or store more in `grow` and give the sample `large`"
    )
