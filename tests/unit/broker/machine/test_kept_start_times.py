"""A manual retry does not start a member or a dependent before its time."""

import pytest

from tests.unit.broker.machine.harness import START_MS
from tests.unit.broker.machine.scenario import spec
from tests.unit.broker.machine.workflows import Workflows, call, chain, group
from tq.model.task import IN_PROGRESS, SCHEDULED

DAY_MS = 86_400_000
LATER = {"schedule_at_ms": START_MS + DAY_MS}


def in_a_chain(it):
    it.send(chain(9, call(1), call(2, **LATER)))
    it.fail(1)
    it.retry(9)
    it.finish(1)


def in_a_restarted_chain(it):
    it.send(chain(9, call(1), call(2, **LATER)))
    it.fail(1)
    it.restart(9)
    it.finish(1)


def in_a_cancelled_group(it):
    it.send(group(9, call(2, delay_ms=DAY_MS)))
    it.cancel(9)
    it.retry(9)


def behind_a_dependency(it):
    it.submit(spec(1), spec(2, dependencies=[1], delay_ms=DAY_MS))
    it.fail(1)
    it.retry(1)
    it.retry(2)
    it.finish(1)


def after_its_dependency_completed(it):
    it.submit(spec(1), spec(2, dependencies=[1], expires_at_ms=START_MS + 5, **LATER))
    it.fail(1)
    it.retry(1)
    it.finish(1)
    it.retry(2)


RETRIES = [
    in_a_chain,
    in_a_restarted_chain,
    in_a_cancelled_group,
    behind_a_dependency,
    after_its_dependency_completed,
]


@pytest.mark.parametrize("retry", RETRIES)
def test_a_start_time_that_is_still_ahead_is_kept(retry):
    it = Workflows()
    retry(it)
    it.node = it.node.restart()

    it.wait(DAY_MS - 1)
    assert it.state(2) == SCHEDULED
    it.wait(1)
    assert it.state(2) == IN_PROGRESS


@pytest.mark.parametrize("retry", RETRIES)
def test_an_older_log_replays_with_the_time_dropped(retry):
    it = Workflows(version=7)
    retry(it)

    assert it.state(2) == IN_PROGRESS


@pytest.mark.parametrize("start", [lambda it: it.wait(DAY_MS), lambda it: it.change(2, run_now=True)])
def test_a_member_that_has_had_its_turn_is_retried_at_once(start):
    it = Workflows()
    it.send(chain(9, call(2, **LATER)))
    start(it)
    it.fail(2)
    it.retry(9)

    assert it.state(2) == IN_PROGRESS


@pytest.mark.parametrize(
    "send", [lambda it: it.submit(spec(2, **LATER)), lambda it: it.send(call(2, **LATER))]
)
def test_a_single_cancelled_task_is_retried_at_once(send):
    it = Workflows()
    send(it)
    it.cancel(2)
    it.retry(2)

    assert it.state(2) == IN_PROGRESS
