"""The last progress report of a task that has not completed."""

import pytest

from tests.unit.broker.machine.scenario import spec, task_id
from tests.unit.broker.machine.workflows import Workflows
from tq.broker.machine.commands import SettleTasks
from tq.broker.machine.progress import read_progress
from tq.broker.tables import KV_TABLE
from tq.messages import SettleItem
from tq.messages.workflows import SIGNAL, SLEEP
from tq.model.retry import FIXED, RetryPolicy
from tq.model.task import CANCELLED, DEAD_LETTER, PAUSE_ALL, RETRYING, Cause

HALF, LATE = (500, "half"), (900, "late")


def running(version=4, **options):
    broker = Workflows(version=version)
    broker.submit(spec(1, timeout_ms=1_000, retry=RetryPolicy(FIXED), **options))
    return broker


def stored(broker):
    """What a restarted node shows."""
    node = broker.node.restart()
    state = node.machine.state
    task = state.live_tasks.get(task_id(1)) or node.rows.get(task_id(1))
    return read_progress(state.workflows.stored, task)


def late_settle(token):
    return SettleTasks(b"w1", (SettleItem(task_id(1), token, Cause.CANCELLED, progress=LATE),))


@pytest.mark.parametrize("cause", [cause for cause in Cause if cause != Cause.DONE])
def test_an_attempt_that_does_not_complete_leaves_its_report(cause):
    broker = running()
    broker.settle(1, cause=cause, progress=HALF)
    assert stored(broker) == HALF


def test_an_attempt_that_pauses_its_key_leaves_its_report():
    broker = running()
    broker.settle(1, cause=Cause.SNOOZED, delay_ms=10, pause=PAUSE_ALL, progress=HALF)
    assert stored(broker) == HALF


@pytest.mark.parametrize(("kind", "timeout_ms"), [(SLEEP, 1_000), (SIGNAL, -1)])
def test_a_suspended_task_keeps_its_report(kind, timeout_ms):
    broker = running()
    broker.wait_for(1, kind, "wait", timeout_ms)
    broker.settle(1, cause=Cause.SNOOZED, delay_ms=0, progress=HALF)
    assert not broker.running() and stored(broker) == HALF


def test_a_report_stays_until_the_next_one_or_a_restart():
    broker = running()
    broker.settle(1, cause=Cause.FATAL, progress=HALF)
    broker.retry(1)
    broker.fail(1)
    assert stored(broker) == HALF

    broker.retry(1)
    broker.settle(1, cause=Cause.FATAL, progress=(0, ""))
    assert stored(broker) == (0, "")

    broker.restart(1)
    assert stored(broker) is None
    broker.fail(1)
    broker.forget(1)
    assert broker.is_empty()


def test_completing_or_deleting_a_task_deletes_its_report():
    broker = running()
    broker.settle(1, cause=Cause.RELEASED, progress=HALF)
    broker.settle(1, progress=LATE)
    assert stored(broker) is None and not broker.node.rows.tables[KV_TABLE]

    broker = running()
    broker.settle(1, cause=Cause.FATAL, progress=HALF)
    broker.forget(1)
    assert broker.is_empty()


def test_a_task_that_never_reports_gets_no_extras():
    broker = running()
    broker.settle(1, cause=Cause.ERROR)
    assert broker.task(1).extras is None and stored(broker) is None


def test_a_cancelled_attempt_reports_after_its_task_has_ended():
    broker = running()
    token = broker.token(1)
    broker.cancel(1, force=True)
    broker.apply(late_settle(token))
    assert (broker.state(1), stored(broker)) == (CANCELLED, LATE)
    broker.forget(1)
    assert broker.is_empty()


@pytest.mark.parametrize(("max_retries", "state"), [(1, RETRYING), (0, DEAD_LETTER)])
def test_an_attempt_that_the_broker_timed_out_reports_late(max_retries, state):
    broker = running(max_retries=max_retries)
    token = broker.token(1)
    broker.wait(10_000)
    broker.apply(late_settle(token))
    assert (broker.state(1), stored(broker)) == (state, LATE)


@pytest.mark.parametrize("has_ended_again", [False, True])
def test_a_late_report_is_dropped_once_the_task_has_moved_on(has_ended_again):
    broker = running()
    token = broker.token(1)
    broker.cancel(1, force=True)
    broker.restart(1)
    if has_ended_again:
        broker.fail(1)
    broker.apply(late_settle(token))
    assert stored(broker) is None


def test_a_late_report_does_not_outlive_a_deleted_task():
    broker = running()
    token = broker.token(1)
    broker.cancel(1, force=True)
    broker.forget(1)
    broker.apply(late_settle(token))
    assert broker.is_empty()


def test_version_3_stores_no_report_even_if_it_is_given_one():
    broker = running(version=3)
    item = SettleItem(task_id(1), broker.token(1), Cause.RELEASED, progress=HALF)
    broker.node.apply(len(broker.log) + 1, broker.now_ms, [SettleTasks(b"w1", (item,))])
    assert stored(broker) is None

    broker = running(version=3)
    token = broker.token(1)
    broker.cancel(1, force=True)
    broker.node.apply(len(broker.log) + 1, broker.now_ms, [late_settle(token)])
    assert stored(broker) is None
