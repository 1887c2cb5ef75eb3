"""Workflows through the engine: deliveries, reads, retention, limits and restarts."""

import msgpack
import pytest

from tests.integration.broker.engine.harness import running_engine, spec
from tests.integration.broker.engine.retention import DAY_MS, WEEK, kept, pass_time
from tests.integration.broker.engine.workflows import call, ref, send, settle
from tq.broker.engine.admin import retention
from tq.broker.engine.backend import EngineSettings
from tq.broker.engine.workflows import reader, stopping
from tq.broker.replication.memory import MemoryLog
from tq.broker.storage.memory import MemoryStore
from tq.errors import BadRequest, LeaseLost, QueueFull, TaskNotFound
from tq.messages import (
    AwaitStep,
    Cancel,
    GetTask,
    GetWorkflow,
    ListSteps,
    LoadSteps,
    Purge,
    SaveStep,
    Signal,
    StepRef,
)
from tq.messages.workflows import (
    CALL,
    CHAIN,
    COMPENSATION,
    DONE,
    FAILED,
    GROUP,
    SIGNAL,
    STEP,
    TASK,
    WAITING,
    Compensation,
)
from tq.model.ids import new_id
from tq.model.task import COMPLETED, DEAD_LETTER, Cause
from tq.workflows.tree import Composite, plan

TRACEBACK = "ValueError: broken\n  File app.py, line 1"


async def test_a_result_is_delivered_as_the_next_input_after_its_retention_and_a_restart():
    store, log = MemoryStore(), MemoryLog()

    async with running_engine(store=store, log=log, settings=WEEK) as engine:
        root = await send(engine, Composite(CHAIN, (call(), call(task_type="later"))))
        worker = await engine.worker()
        await settle(engine, worker, *await worker.delivered(1), "first")
        await pass_time(engine, 8 * DAY_MS)
        assert not (await engine.call(Purge(COMPLETED))).purged
        root, clock = root, engine.clock
    async with running_engine(store=store, log=log, settings=WEEK, clock=clock) as engine:
        worker = await engine.worker(types=("later",))
        (delivery,) = await worker.delivered(1)
        assert msgpack.unpackb(delivery.payload) == [["first"], {}]
        assert (await engine.call(GetTask(delivery.task_id, with_payload=True))).payload == delivery.payload
        await settle(engine, worker, delivery, "last")
        view = await engine.call(GetTask(root))
        assert (msgpack.unpackb(view.result), view.attempts) == ("last", ())
        await pass_time(engine, 8 * DAY_MS)
        assert await kept(engine) == set()


async def test_a_purge_gets_past_any_number_of_members(monkeypatch):
    monkeypatch.setattr(retention, "STEP_ROWS", 2)
    monkeypatch.setattr(retention, "SEARCHED_ROWS_MAX", 2)

    async with running_engine() as engine:
        await send(engine, Composite(GROUP, (call(),) * 8))
        await engine.submit(spec())
        worker = await engine.worker(capacity=9)
        for delivery in await worker.delivered(9):
            await settle(engine, worker, delivery)
        for _ in range(20):
            engine.clock.advance(10)
            if not (await engine.call(Purge(COMPLETED))).more:
                break
        assert await kept(engine) == set()


async def test_a_failed_workflow_shows_its_members_error_and_its_tree(engine):
    root = await send(engine, Composite(CHAIN, (Composite(GROUP, (call(),) * 3), call(task_type="join"))))
    worker = await engine.worker(capacity=3)
    *others, failed = await worker.delivered(3)
    await settle(engine, worker, failed, cause=Cause.FATAL, error=TRACEBACK)
    for delivery in others:
        await settle(engine, worker, delivery)
    view = await engine.call(GetTask(root))
    assert (view.state, view.error) == (DEAD_LETTER, TRACEBACK)

    nodes = (await engine.call(GetWorkflow(root, members_max=2))).nodes
    shape = [(node.depth, node.role, node.members, node.done, node.total) for node in nodes]
    task = (2, TASK, 0, 1, 1)
    assert shape == [(0, CHAIN, 2, 2, 4), (1, GROUP, 3, 2, 3), task, task, (1, TASK, 0, 0, 1)]
    assert nodes[0].failed_id == failed.task_id
    rest = await engine.call(GetWorkflow(nodes[1].task_id, offset=2))
    assert (rest.parent_id, rest.nodes[1].task_id) == (root, failed.task_id)
    assert len((await engine.call(GetWorkflow(root, nodes_max=2))).nodes) == 2


async def test_a_resumed_task_loads_its_steps_in_pages(monkeypatch):
    monkeypatch.setattr(reader, "PAGE_BYTES_MAX", 4)

    async with running_engine() as engine:
        worker = await engine.worker()
        (task_id,) = await engine.submit(spec())
        (first,) = await worker.delivered(1)
        await engine.call(SaveStep(ref(first, "charge"), b"12345"))
        await engine.call(Signal(task_id, "go", new_id(), b"yes"))
        child_id = await send(engine, call(), ref(first, "label"))
        await settle(engine, worker, first, cause=Cause.SNOOZED, delay_ms=0)
        assert [
            (node.task_id, node.step_name) for node in (await engine.call(GetWorkflow(task_id))).nodes
        ] == [
            (task_id, ""),
            (child_id, "label"),
        ]
        await settle(engine, worker, *await worker.delivered(1), "label")

        (second,) = await worker.delivered(1)
        assert (first.saved_steps, second.saved_steps, second.attempt) == (0, 3, 1)
        pages = [await engine.call(LoadSteps(task_id, second.token, offset)) for offset in (0, 1)]
        assert [[(step.kind, step.state, step.value) for step in page.steps] for page in pages] == [
            [(STEP, DONE, b"12345")],
            [(SIGNAL, WAITING, None), (CALL, DONE, msgpack.packb("label"))],
        ]
        assert (await engine.call(AwaitStep(ref(second, "go"), SIGNAL))).value == b"yes"
        listed = (await engine.call(ListSteps(task_id, value_bytes_max=3))).steps
        assert [(step.value, step.value_bytes) for step in listed] == [(None, 5), (b"yes", 3), (None, 6)]
        with pytest.raises(LeaseLost):
            await engine.call(LoadSteps(task_id, first.token))


async def test_a_failed_call_is_listed_with_its_reason(engine):
    worker = await engine.worker(capacity=2)
    (task_id,) = await engine.submit(spec())
    assert (await engine.call(ListSteps(task_id)))[:4] == ((), 0, 0, ())
    await send(engine, call(), ref(*await worker.delivered(1), "label"))
    assert (await engine.call(ListSteps(task_id))).steps[0].state == WAITING
    await settle(engine, worker, *await worker.delivered(1), cause=Cause.FATAL, error=TRACEBACK)
    (step,) = (await engine.call(ListSteps(task_id))).steps
    assert (step.state, step.error) == (FAILED, "fatal: ValueError: broken")


@pytest.mark.parametrize("request_type", [GetWorkflow, ListSteps])
async def test_an_unknown_task_is_not_found(request_type):
    with pytest.raises(TaskNotFound):
        async with running_engine() as engine:
            await engine.call(request_type(new_id()))


@pytest.mark.parametrize(
    ("change", "text"),
    [
        (lambda part: part._replace(total=1), "more than the total"),
        (lambda part: part._replace(workflow_id=new_id()), "must be the root"),
        (lambda part: part._replace(nodes=(part.nodes[0]._replace(role=TASK),)), "must be a chain or group"),
        (lambda part: part._replace(nodes=(part.nodes[0]._replace(input_mode=1),)), "takes no payload"),
    ],
)
async def test_a_malformed_part_is_refused(change, text):
    (part,) = plan(Composite(GROUP, (call(),)), new_id)
    with pytest.raises(BadRequest, match=text):
        async with running_engine() as engine:
            await engine.call(change(part))


async def test_a_full_queue_refuses_a_workflow():
    async with running_engine(settings=EngineSettings(max_queue_depth=3)) as engine:
        await send(engine, Composite(GROUP, (call(),) * 2))
        with pytest.raises(QueueFull):
            await send(engine, Composite(GROUP, (call(),) * 2))


async def test_a_compensation_starts_although_the_cancelled_attempt_is_never_settled(monkeypatch):
    monkeypatch.setattr(stopping, "STOPPING_MS_MAX", 0)
    async with running_engine() as engine:
        await engine.submit(spec())
        worker, undoer = await engine.worker(), await engine.worker(types=("undo",))
        (delivery,) = await worker.delivered(1)
        (part,) = plan(call(task_type="undo"), new_id, ref(delivery, "release"))
        await engine.call(part._replace(is_compensation=True))
        await engine.call(Cancel(delivery.task_id, True))

        await settle(engine, undoer, *await undoer.delivered(1))

        (step,) = (await engine.call(ListSteps(delivery.task_id))).steps
        assert (step.kind, step.state, step.child_id, step.value) == (
            COMPENSATION,
            DONE,
            part.workflow_id,
            None,
        )


@pytest.mark.parametrize("fields", [{"is_compensation": True}, {"timeout_ms": 5}])
async def test_a_compensation_or_a_timeout_needs_a_caller(engine, fields):
    (part,) = plan(call(), new_id)
    with pytest.raises(BadRequest, match="need a caller"):
        await engine.call(part._replace(**fields))


async def test_an_older_worker_is_not_given_a_saved_failure_as_a_result(engine):
    await engine.submit(spec())
    (delivery,) = await (await engine.worker()).delivered(1)
    await engine.call(SaveStep(ref(delivery, "charge"), b"exception", state=FAILED, error="Declined"))

    (older,) = (await engine.call(LoadSteps(*delivery[:2]))).steps
    (newer,) = (await engine.call(LoadSteps(*delivery[:2], replays_failures=True))).steps

    assert (older.occurrence, older.value) == (0, None)
    assert (newer.occurrence, newer.state, newer.value) == (1, FAILED, b"exception")


async def test_a_replay_gets_the_depth_and_notes_in_bounded_pages(engine, monkeypatch):
    monkeypatch.setattr(reader, "PAGE_BYTES_MAX", 4)
    worker = await engine.worker()
    await engine.submit(spec())
    (task,) = await worker.delivered(1)
    await engine.call(AwaitStep(StepRef(*task[:2], "go", 1, 1, b"note"), SIGNAL))
    await engine.call(SaveStep(StepRef(*task[:2], "loser", 1, 2), state=FAILED, is_cancelled=True))

    first, second = [await engine.call(LoadSteps(*task[:2], offset, True)) for offset in (0, 1)]

    assert ([step.emitted_before for step in first.steps], first.depth) == ([b"note"], 2)
    assert [(step.state, step.is_cancelled) for step in second.steps] == [(WAITING, True)]


@pytest.mark.parametrize(
    ("changes", "error"),
    [
        ({"caller": None}, "so does a compensation"),
        ({"is_compensation": True}, "not with is_compensation"),
        ({"total": 2}, "in the last part"),
        ({"compensation": Compensation(plan(call(), new_id)[0].nodes * 2)}, "must be a chain or group"),
    ],
)
async def test_a_compensation_that_could_not_be_registered_is_refused(engine, changes, error):
    (part,) = plan(call(), new_id, StepRef(new_id(), 1, "child"))
    part = part._replace(compensation=Compensation(plan(call(), new_id)[0].nodes))

    with pytest.raises(BadRequest, match=error):
        await engine.call(part._replace(**changes))
