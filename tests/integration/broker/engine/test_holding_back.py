"""A delivery lets its results be held back only if nothing waits for them."""

import pytest

from tests.integration.broker.engine.harness import spec
from tq.broker.engine.holding_back import AGE_MS_MIN
from tq.messages import Prefetch, SetLimit, SubmitWorkflow, Watch, WorkflowNode
from tq.messages.workflows import CHAIN
from tq.model.task import FlowSpec


async def may_hold_back(engine, age_ms=AGE_MS_MIN):
    engine.clock.advance(age_ms)
    worker = await engine.worker(capacity=10)
    return (await worker.next()).may_gather


@pytest.mark.parametrize("fields", [{}, {"metadata": {"trace": "1"}}, {"result_ttl_ms": 60_000}])
async def test_results_of_a_backlog_may_be_held_back(engine, fields):
    await engine.submit(spec(), spec(**fields))
    assert await may_hold_back(engine)


async def test_the_sender_of_a_recent_task_may_be_about_to_wait(engine):
    await engine.submit(spec())
    assert not await may_hold_back(engine, AGE_MS_MIN - 1)


@pytest.mark.parametrize("fields", [{"unique_key": "key"}, {"flow": FlowSpec(concurrency=5)}])
async def test_a_task_that_holds_a_key_is_urgent(engine, fields):
    await engine.submit(spec(), spec(**fields))
    assert not await may_hold_back(engine)


@pytest.mark.parametrize(("queue", "is_urgent"), [("default", True), ("other", False)])
async def test_a_task_under_its_queues_limit_is_urgent(engine, queue, is_urgent):
    await engine.call(SetLimit("queue", queue, concurrency=5))
    await engine.submit(spec())
    assert await may_hold_back(engine) is not is_urgent


@pytest.mark.parametrize(("task_type", "is_urgent"), [("echo", True), ("other", False)])
async def test_a_watched_task_is_urgent(engine, task_type, is_urgent):
    _, watched = await engine.submit(spec(), spec(task_type))
    await engine.call(Watch((watched,)))
    assert await may_hold_back(engine) is not is_urgent


async def test_a_dependency_is_urgent(engine):
    first = await engine.submit(spec())
    await engine.submit(spec(dependencies=tuple(first)))
    assert not await may_hold_back(engine)


async def test_a_member_of_a_workflow_is_urgent(engine):
    chain = WorkflowNode(spec(payload=b""), CHAIN)
    member = WorkflowNode(spec(), parent_id=chain.task.task_id)
    await engine.call(SubmitWorkflow(chain.task.task_id, (chain, member), 0, 2))
    assert not await may_hold_back(engine)


async def test_a_task_that_may_have_killed_a_worker_is_urgent(engine):
    await engine.submit(spec())
    lost = await engine.worker(capacity=1)
    await engine.submit(spec())
    await engine.call(Prefetch(1), lost)
    await lost.delivered(2)
    engine.backend.disconnected(lost)
    engine.clock.advance(3_600_000)

    push = await (await engine.worker(capacity=10)).next()

    assert push.tasks[0].is_isolated and not push.may_gather
