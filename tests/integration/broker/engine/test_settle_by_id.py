"""A settle without a token applies only to jobs claimed by StackDuck clients."""

import pytest

from tests.integration.broker.engine.harness import Engine, FakePeer
from tq.messages import (
    SETTLED_LEASE_LOST,
    SETTLED_OK,
    Abort,
    Claim,
    GetTask,
    Register,
    Settle,
    Settled,
    SettleItem,
)
from tq.model.ids import new_id
from tq.model.task import TaskSpec, TaskView


@pytest.mark.parametrize(
    ("queue", "slots", "ends"), [("stackduck", 0, True), ("stackduck", 1, False), ("default", 0, False)]
)
async def test_only_a_job_of_a_session_without_slots_is_ended_by_its_id(
    engine: Engine, queue: str, slots: int, ends: bool
) -> None:
    holder = FakePeer()
    [task_id] = await engine.submit(TaskSpec(new_id(), "echo", b"{}", queue=queue))
    await engine.call(Register(new_id(), "w", (queue,), ("echo",), slots), holder)
    await engine.call(Claim(1), holder)

    reply = await engine.call(Settle((SettleItem(task_id, 0),)))

    assert reply == Settled(bytes([SETTLED_OK if ends else SETTLED_LEASE_LOST]))
    view = await engine.call(GetTask(task_id))
    assert isinstance(view, TaskView)
    assert view.status == ("completed" if ends else "in_progress")
    received = [item[:2] for push in holder.pushes if isinstance(push, Abort) for item in push.items]
    assert received == ([(task_id, view.attempts[0].token)] if ends else [])
