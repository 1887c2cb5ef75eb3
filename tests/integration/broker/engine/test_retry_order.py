"""A bulk retry revives dependencies before their dependents, and ends."""

import pytest

from tests.integration.broker.engine.failing import fail
from tests.integration.broker.engine.harness import spec
from tq.messages import GetStats, GroupDeadLetters, Retry, RetryMany


async def failed_chains(engine):
    """Return three dead parents, their children and their grandchildren."""
    generations = [await fail(engine, spec(), spec(), spec())]
    for _ in range(2):
        generations.append(
            await engine.submit(*(spec("next", dependencies=(one,)) for one in generations[-1]))
        )
    return generations


async def retry_all(engine, request):
    """Return (done, skipped)."""
    steps = [await engine.call(request)]
    while steps[-1].next_cursor:
        steps.append(await engine.call(request._replace(cursor=steps[-1].next_cursor)))
    return sum(step.done for step in steps), sum(step.skipped for step in steps)


@pytest.mark.parametrize("limit", [1, 4, 500])
async def test_one_pass_revives_parents_and_their_dependents(engine, limit):
    await failed_chains(engine)
    assert await retry_all(engine, RetryMany(limit=limit)) == (9, 0)
    stats = await engine.call(GetStats())
    assert (stats.pending_count, stats.blocked_count, stats.dead_letter_count) == (3, 6, 0)


async def test_ids_are_retried_parents_first_in_any_order(engine):
    parents, children, grandchildren = await failed_chains(engine)
    assert await retry_all(engine, RetryMany((*grandchildren, bytes(16), *children, *parents))) == (9, 1)


async def test_a_group_of_dependents_is_revived_once_its_dependencies_are(engine):
    parents, _, _ = await failed_chains(engine)
    (group,) = (await engine.call(GroupDeadLetters("next"))).groups
    request = RetryMany(fingerprint=group.fingerprint, limit=2)
    assert await retry_all(engine, request) == (0, 6)
    for parent in parents:
        await engine.call(Retry(parent))
    assert await retry_all(engine, request) == (6, 0)


async def test_a_retry_does_not_chase_tasks_that_fail_after_it_began(engine):
    await fail(engine, spec(), spec(), spec())
    done = cursor = 0
    for number in range(10):
        step = await engine.call(RetryMany(limit=1, cursor=cursor))
        done, cursor = done + step.done, step.next_cursor
        if not cursor:
            break
        await fail(engine, spec(f"new-{number}"), spec(f"new-{number}"))

    assert (done, cursor) == (3, 0)
