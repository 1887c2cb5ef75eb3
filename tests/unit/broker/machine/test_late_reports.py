"""Logs of failed attempts, and the stack of one that the broker ended before its worker did."""

import pytest

from tests.unit.broker.machine.scenario import Scenario, spec, task_id
from tq.broker.engine.commit.codec import unpack_attempt
from tq.broker.machine.commands import AmendAttempt, RaiseVersion, SettleTasks
from tq.broker.tables import Table
from tq.messages import SettleItem
from tq.model.task import Cause


def running(version=3):
    it = Scenario()
    it.apply(RaiseVersion(version))
    it.submit(spec(1, timeout_ms=1_000))
    it.open()
    return it, it.token(1)


def stored(it):
    attempts = map(unpack_attempt, it.node.rows.tables[Table.ATTEMPT].values())
    return [(attempt.error, attempt.logs) for attempt in attempts]


def report(it, token, error="stopped\n\nthe stack", logs="a line"):
    it.apply(SettleTasks(b"w1", (SettleItem(task_id(1), token, Cause.CANCELLED, error=error, logs=logs),)))


@pytest.mark.parametrize(("version", "logs"), [(2, ""), (3, "a line")])
def test_a_failed_attempt_keeps_its_logs(version, logs):
    it, _ = running(version)
    it.settle(1, cause=Cause.ERROR, error="boom", logs="a line")
    assert stored(it) == [("boom", logs)]


def test_a_cancelled_attempt_gets_its_stack_after_a_restart():
    it, token = running()
    it.cancel(1, force=True)
    it.node = it.node.restart()
    report(it, token)
    report(it, token, "stopped\n\nanother stack")
    assert stored(it) == [("cancelled while it ran\n\nthe stack", "a line")]


def test_a_timed_out_attempt_gets_its_stack_from_the_lease_keeper():
    it, token = running()
    it.open(capacity=0)
    it.wait(10_000)
    it.apply(*[AmendAttempt(name, task_id(1), token, "the stack", "") for name in (b"gone", b"w1")])
    ((error, _),) = stored(it)
    assert error.startswith("still running 1 s after") and error.endswith("did not end it\n\nthe stack")


def test_a_report_does_not_bring_back_a_deleted_attempt():
    it, token = running()
    it.cancel(1, force=True)
    it.forget(1)
    it.submit(spec(1))
    report(it, token)
    assert stored(it) == []


def test_version_2_ignores_the_report():
    it, token = running(version=2)
    it.cancel(1, force=True)
    report(it, token)
    assert stored(it) == [("cancelled while it ran", "")]


def test_a_worker_that_no_longer_lists_the_lease_will_not_report():
    it, _ = running()
    it.cancel(1, force=True)
    it.open()
    assert not it.machine.state.sessions[b"w1"].unreported
