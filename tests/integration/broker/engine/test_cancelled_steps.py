"""What an operator sees of selects, and of the steps and waits that a task's own code has cancelled."""

from tests.integration.broker.engine.workflows import call, ref, send, settle
from tq.admin.commands.timeline import _detail
from tq.admin.commands.workflows import _step_row
from tq.broker.api.grpc.workflow_service import _step as grpc_step
from tq.json_views.timeline import TIMELINE
from tq.json_views.workflows import STEP, STEP_KINDS
from tq.messages import AwaitStep, GetTimeline, ListSteps, ListTasks, Retry, SaveStep, Signal
from tq.messages.workflows import CALL, CANCELLED_TEXT, FAILED, SIGNAL, SLEEP
from tq.model.ids import new_id
from tq.model.task import BLOCKED, Cause


async def step_events(engine, task):
    timeline = TIMELINE.encode(await engine.call(GetTimeline(task.task_id)))
    return [event for event in timeline["events"] if event["kind"] in STEP_KINDS]


async def listed(engine, task):
    """Return each step's JSON, gRPC message and row in tq-admin."""
    steps = (await engine.call(ListSteps(task.task_id))).steps
    return [(STEP.encode(step), grpc_step(step), _step_row(step, BLOCKED, 0)) for step in steps]


async def test_a_cancelled_step_or_wait_is_not_shown_as_a_failure_even_after_a_restart(engine, worker, task):
    await engine.call(SaveStep(ref(task, "x"), state=FAILED, error=CANCELLED_TEXT, is_cancelled=True))
    await send(engine, call(task_type="other"), ref(task, "x"))
    for kind in (SLEEP, CALL, SIGNAL):
        await engine.call(AwaitStep(ref(task, "x"), kind, 60_000, is_cancelled=True))

    shown = [
        (json["cancelled"], grpc.cancelled, row[2].text, row[4])
        for json, grpc, row in await listed(engine, task)
    ]
    assert shown == [(True, True, "cancelled", "")] * 4
    events = await step_events(engine, task)
    await settle(engine, worker, task, cause=int(Cause.FATAL))
    await engine.call(Retry(task.task_id, restart=True))
    events += await step_events(engine, task)
    assert [(each["outcome"], each["error"], bool(each["ended_at"])) for each in events] == [
        ("cancelled", None, True)
    ] * 8


async def test_a_select_shows_the_signals_that_it_waits_for_and_then_the_one_that_came(engine, worker, task):
    await engine.call(AwaitStep(ref(task, "next"), SIGNAL, signals=("message", "stop")))
    await settle(engine, worker, task, cause=int(Cause.SNOOZED), delay_ms=0)

    ((json, grpc, row),) = await listed(engine, task)
    assert json["signals"] == list(grpc.signals) == ["message", "stop"]
    assert row[4] == "for message or stop; no timeout"
    found = [(await engine.call(ListTasks(awaited_signal=name))).tasks for name in ("stop", "next")]
    assert list(map(len, found)) == [1, 0]

    await engine.call(Signal(task.task_id, "stop", new_id(), b"\x01"))

    ((json, grpc, row),) = await listed(engine, task)
    assert (json["signal"], json["signals"], grpc.signal, row[4]) == ("stop", [], "stop", "stop: 1")
    assert [event["signal"] for event in await step_events(engine, task)] == ["stop"]
    events = (await engine.call(GetTimeline(task.task_id))).events
    assert "received stop" in [_detail(event, 0) for event in events]
