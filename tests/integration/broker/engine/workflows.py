"""Shorthand for running workflows in an engine."""

import msgpack

from tests.integration.broker.engine.harness import spec
from tq.messages import Settle, SettleItem, StepRef
from tq.messages.workflows import AS_ARGUMENT
from tq.model.ids import new_id
from tq.workflows.tree import Call, plan


def call(**fields):
    return Call(spec(**fields)._replace(task_id=b"", payload=b""), AS_ARGUMENT)


async def send(engine, root, caller=None):
    for part in plan(root, new_id, caller):
        reply = await engine.call(part)
    return reply.task_id


async def settle(engine, worker, delivery, value=None, **fields):
    item = SettleItem(delivery.task_id, delivery.token, result=msgpack.packb(value), **fields)
    await engine.call(Settle((item,)), worker)


def ref(delivery, name):
    return StepRef(delivery.task_id, delivery.token, name)
