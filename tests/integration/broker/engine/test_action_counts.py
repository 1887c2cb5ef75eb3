"""What a count predicts for an action, and what the action reports, equal what happens."""

import random
from contextlib import suppress

import pytest

from tests.integration.broker.engine.failing import fail
from tests.integration.broker.engine.harness import spec
from tests.integration.broker.engine.workflows import call, send, settle
from tq import messages as m
from tq.client.aio.bulk import change_in_steps, count_in_steps
from tq.errors import OutcomeUnknown, TqError
from tq.messages.workflows import CHAIN, GROUP
from tq.model.task import BLOCKED, CANCELLED, COMPLETED, IN_PROGRESS, PENDING, SCHEDULED, Cause, FlowSpec
from tq.workflows.tree import Composite


async def states(engine):
    """Chains and groups are left out."""
    page = await engine.call(m.ListTasks(queue="default", limit=1_000))
    return {task.task_id: task.state for task in page.tasks}


async def counted(engine, action, task_ids=(), **fields):
    request = m.CountTasks(m.TaskFilter(**fields), task_ids=task_ids, with_runs=True, action=action)
    return await count_in_steps(engine.call, request)


def random_workflow(rng, depth=0):
    if depth == 3 or (depth and rng.random() < 0.6):
        return call()
    members = [random_workflow(rng, depth + 1) for _ in range(rng.randint(2, 3))]
    return Composite(rng.choice((CHAIN, GROUP)), members)


async def run_some(engine, rng, worker, steps, causes=(Cause.DONE, Cause.DONE, Cause.FATAL)):
    for _ in range(steps):
        for task in (await engine.call(m.Claim(1), worker)).tasks:
            await settle(engine, worker, task, cause=rng.choice(causes))


async def run_all(engine, worker):
    while tasks := (await engine.call(m.Claim(1), worker)).tasks:
        await settle(engine, worker, tasks[0])
    return await states(engine)


@pytest.mark.parametrize("seed", range(25))
async def test_a_count_gives_the_members_that_a_cancel_ends(engine, seed):
    rng, worker = random.Random(seed), await engine.worker(capacity=0)
    root = await send(engine, random_workflow(rng))
    await run_some(engine, rng, worker, rng.randrange(3), causes=(Cause.DONE,))
    before = await states(engine)
    chosen = (rng.choice([root, *(each for each in sorted(before) if before[each] < COMPLETED)]),)
    tally = await counted(engine, "cancel", chosen)

    await engine.call(m.CancelMany(chosen))

    after = await run_all(engine, worker)
    ended = [each for each in before if before[each] != after[each] == CANCELLED]
    assert sum(run.affected for run in tally.runs.values() if run.is_exact) == len(ended)


@pytest.mark.parametrize("seed", range(25))
async def test_a_count_gives_the_members_that_a_retry_runs(engine, seed):
    rng, worker = random.Random(seed), await engine.worker(capacity=0)
    root = await send(engine, random_workflow(rng))
    await run_some(engine, rng, worker, rng.choice((2, 30)))
    for task_id in (rng.choice(sorted(await states(engine))), *rng.choice(([], [], [root]))):
        with suppress(TqError):
            await engine.call(m.Cancel(task_id))
    before = await states(engine)
    chosen = (rng.choice([root, *(each for each in sorted(before) if before[each] > COMPLETED)]),)
    tally = await counted(engine, "retry", chosen)

    await engine.call(m.RetryMany(chosen))

    after = await run_all(engine, worker)
    revived = [each for each in before if before[each] > COMPLETED == after[each]]
    assert sum(run.affected for run in tally.runs.values()) == len(revived)


async def test_a_cancel_without_force_lets_the_running_members_of_a_workflow_finish(engine):
    await send(engine, Composite(CHAIN, [Composite(GROUP, [call() for _ in range(4)]), call()]))
    await (await engine.worker(capacity=4)).delivered(4)
    tally = await counted(engine, "cancel")

    outcome = await change_in_steps(engine.call, m.CancelMany())

    assert (tally.total - tally.running, tally.running) == (outcome.done, outcome.running) == (1, 6)
    assert sorted((await states(engine)).values()) == [IN_PROGRESS] * 4 + [CANCELLED]
    assert (await engine.call(m.CancelMany(state=BLOCKED, force=True))).done == 2


@pytest.mark.parametrize("role", [CHAIN, GROUP])
async def test_a_cancel_of_a_whole_workflow_leaves_no_dead_letter(engine, role, monkeypatch):
    root = await send(engine, Composite(role, [call(), Composite(CHAIN, [call(), call()])]))
    monkeypatch.setattr("tq.broker.engine.commit.group_commit.ENTRY_TASKS_MAX", 1)

    outcome = await change_in_steps(engine.call, m.CancelMany())

    assert (outcome.done, outcome.skipped, (await engine.call(m.GetTask(root))).state) == (5, 0, CANCELLED)


async def test_a_purge_reports_the_members_that_it_cancelled_and_kept(engine):
    await send(engine, Composite(GROUP, [call(), call()]))
    await engine.submit(spec())

    outcome = await change_in_steps(engine.call, m.Purge(PENDING, queue="default"))

    assert (outcome.done, outcome.cancelled) == (1, 2)


@pytest.mark.parametrize("request_", [m.Purge(SCHEDULED), m.CancelMany()])
async def test_delayed_tasks_that_become_due_after_their_count_are_still_taken(engine, request_):
    early, *delayed = await engine.submit(spec(delay_ms=1), *(spec(delay_ms=5_000) for _ in range(3)))
    engine.clock.advance(10)
    await engine.call(m.UpdateTask(early, run_now=True))
    tally = await counted(engine, "cancel", state=SCHEDULED)
    engine.clock.advance(10)
    for task_id in delayed:
        await engine.call(m.UpdateTask(task_id, run_now=True))

    wanted = m.TaskFilter(SCHEDULED, as_of=tally.as_of)
    outcome = await change_in_steps(engine.call, request_._replace(where=wanted))

    assert outcome.done == tally.total == 3
    assert (await states(engine))[early] == PENDING


async def test_a_cancel_whose_reply_is_lost_reports_every_task(engine):
    earlier, *_ = await engine.submit(*(spec() for _ in range(8)))
    await engine.call(m.Cancel(earlier))
    as_of = (await counted(engine, "cancel")).as_of
    engine.clock.advance(10)
    losses = [OutcomeUnknown("the leader died")]

    async def lose_first(request):
        reply = await engine.call(request)
        if losses:
            raise losses.pop()
        return reply

    outcome = await change_in_steps(lose_first, m.CancelMany(limit=3, where=m.TaskFilter(as_of=as_of)))

    assert (outcome.done, outcome.is_partial) == (7, False)


async def test_a_count_by_status_has_every_status(engine):
    await fail(engine, spec(), spec())
    await engine.submit(spec())

    assert (await engine.call(m.CountTasks(by="status"))).groups == (("dead_letter", 2), ("pending", 1))


@pytest.mark.parametrize(
    ("common", "rare"),
    [
        ("RuntimeError: HTTP 503", "RuntimeError: HTTP 401"),
        ("RuntimeError: HTTP 503 for order {}", "RuntimeError: HTTP 401 for order {}"),
        ("RuntimeError: upstream said 503 to 9912345{}", "RuntimeError: upstream said 401 to 9912345{}"),
        ("OSError: " + "long " * 150 + "busy {}", "OSError: " + "long " * 150 + "denied {}"),
        ("OSError: order {} failed\nbusy", "OSError: order {} failed\ndenied"),
    ],
)
async def test_messages_are_told_apart_but_not_by_their_ids(engine, common, rare):
    await fail(engine, *(spec() for _ in range(8)), error=common)
    others = await fail(engine, *(spec() for _ in range(7)), error=rare)
    (group,) = (await engine.call(m.GroupDeadLetters())).groups
    first, second = group.messages
    assert (first.tasks, second.tasks, first.error != second.error) == (8, 7, True)

    assert (await engine.call(m.ForgetMany(fingerprint=first.fingerprint))).done == 8

    assert (await states(engine)).keys() == set(others)


async def test_an_override_of_another_kind_than_its_limit_is_reported_as_unused(engine):
    await engine.submit(spec(flow=FlowSpec(2, "acme")))
    (key,) = (await engine.call(m.ListLimits())).keys
    target = m.SetLimit("limit", key.name, key="acme")

    assert not (await engine.call(target._replace(concurrency=1))).override.is_unused
    assert (await engine.call(target._replace(rate_count=5, rate_period_ms=1_000))).override.is_unused
