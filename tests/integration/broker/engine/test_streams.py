"""Waiting for a stream's items, and the size of its pages."""

import pytest

from tests.integration.broker.engine.harness import FakePeer
from tests.integration.broker.engine.workflows import call, ref, send
from tq.broker.machine.workflows import rows
from tq.errors import BrokerUnavailable, NotLeader
from tq.messages import Emit, GetTask, Heartbeat, ListTasks, ReadStream, Settle, SettleItem, StreamPage
from tq.model.limits import GET_WAIT_MS_MAX
from tq.model.task import BLOCKED, COMPLETED, IN_PROGRESS, Cause


def waiting(task, after=0):
    return ReadStream(task.task_id, after, GET_WAIT_MS_MAX)


async def test_every_reader_is_woken_by_a_value_and_by_the_end(engine, worker, task):
    readers = [engine.begin(waiting(task), FakePeer()) for _ in range(3)]
    await engine.call(Emit(*task[:2], 0, (b"a",)))
    assert [await each for each in readers] == [StreamPage(1, IN_PROGRESS, 0, (b"a",))] * 3

    reader = engine.begin(waiting(task, 1))
    await engine.call(Settle((SettleItem(*task[:2]),)), worker)
    assert await reader == StreamPage(1, COMPLETED)


async def test_a_reader_of_a_waiting_caller_is_woken_by_a_value_of_its_child(engine, worker, task):
    child_id = await send(engine, call(), ref(task, "child"))
    await engine.call(Emit(*task[:2], follows=((child_id, 0),)))
    await engine.call(Settle((SettleItem(*task[:2], Cause.SNOOZED, delay_ms=0),)), worker)
    (child,) = await worker.delivered(1)
    reader = engine.begin(waiting(task), FakePeer())

    await engine.call(Emit(*child[:2], 0, (b"a",)))

    assert await reader == StreamPage(1, BLOCKED, 0, (b"a",))


async def test_a_wait_ends_with_its_connection_and_with_the_leadership(engine, task):
    peer = FakePeer()
    leaving, staying = engine.begin(waiting(task), peer), engine.begin(waiting(task), FakePeer())
    engine.backend.disconnected(peer)
    with pytest.raises(BrokerUnavailable, match="disconnected"):
        await leaving
    assert not staying.done()

    engine.backend.default.on_leadership_change(False)
    with pytest.raises(NotLeader):
        await staying


@pytest.mark.parametrize(("bound", "value"), [("PAGE_BYTES_MAX", 2), ("PAGE_SEGMENTS_MAX", 2)])
async def test_pages_are_bounded_and_leave_no_gap(engine, task, monkeypatch, bound, value):
    monkeypatch.setattr(rows, bound, value)
    values = [bytes([number]) for number in range(15)]
    for offset in range(0, len(values), 3):
        await engine.call(Emit(*task[:2], offset, tuple(values[offset : offset + 3])))
    for after in range(len(values)):
        page = await engine.call(ReadStream(task.task_id, after))
        assert 0 < len(page.values) <= 6
        assert list(page.values) == values[after : after + len(page.values)]


async def test_a_settle_without_a_report_keeps_that_of_the_last_heartbeat(engine, worker, task):
    await engine.call(Heartbeat(progress=((task.task_id, 900, "nearly"),)), worker)
    assert (await engine.call(ReadStream(task.task_id))).progress == (900, "nearly")
    await engine.call(Settle((SettleItem(*task[:2], Cause.ERROR, delay_ms=0),)), worker)
    await worker.delivered(1)
    assert await shown_progress(engine, task) == {(900, "nearly")}


async def test_stored_progress_is_shown_until_the_next_report(engine, worker, task):
    await engine.call(Heartbeat(progress=((task.task_id, 100, "older"),)), worker)
    failed = SettleItem(*task[:2], Cause.ERROR, delay_ms=0, progress=(700, "stored"))
    await engine.call(Settle((failed,)), worker)
    (task,) = await worker.delivered(1)
    assert await shown_progress(engine, task) == {(700, "stored")}

    await engine.call(Heartbeat(progress=((task.task_id, 0, ""),)), worker)
    assert await shown_progress(engine, task) == {(0, "")}

    await engine.call(Settle((SettleItem(*task[:2], Cause.FATAL, progress=(800, "failed")),)), worker)
    assert await shown_progress(engine, task) == {(800, "failed")}


async def shown_progress(engine, task):
    """The distinct reports in a task's view, in its stream's page and in a list."""
    replies = [await engine.call(request(task.task_id)) for request in (GetTask, ReadStream)]
    return {each.progress for each in (*replies, *(await engine.call(ListTasks())).tasks)}
