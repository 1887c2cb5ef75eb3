"""Stopping a worker never fails a task."""

import pytest

from tests.unit.broker.machine.scenario import Scenario, open_command, spec
from tests.unit.broker.machine.workflows import Workflows
from tq.broker.machine.commands import ChangeCapacity, DrainSessions, RaiseVersion, UpdatePrefetch
from tq.broker.machine.effects import NotifyDrain
from tq.model.task import CRASH_LIMIT, DEAD_LETTER, DRAIN_KILLS_MAX, PENDING, Cause

DRAINS = {
    "capacity": ChangeCapacity(b"w1", 0, is_draining=True),
    "registration": open_command(capacity=0)._replace(is_draining=True),
    "operator": DrainSessions("w1"),
}
LOSSES = {
    "closed": Scenario.close,
    "reported": lambda it: it.settle(1, cause=Cause.LEASE_LOST, error="SIGKILL"),
}


def running(version=5):
    it = Scenario()
    it.apply(RaiseVersion(version))
    it.submit(spec(1, max_retries=0))
    it.open()
    return it


@pytest.mark.parametrize("lose", LOSSES.values(), ids=LOSSES)
@pytest.mark.parametrize("drain", DRAINS.values(), ids=DRAINS)
def test_a_kill_during_a_drain_is_no_crash_until_the_bound(drain, lose):
    it = running()
    for kills in range(1, DRAIN_KILLS_MAX + CRASH_LIMIT + 1):
        it.open()
        it.apply(drain)
        it.node = it.node.restart()
        ((_, attempt),) = lose(it).attempts
        assert attempt.cause == Cause.LEASE_LOST
        assert "w1 was killed while draining; set --graceful-shutdown-timeout" in attempt.error
        it.close()
        if kills <= DRAIN_KILLS_MAX:
            task = it.task(1)
            assert (task.state, task.counters.leases_lost, task.extras.is_suspect) == (PENDING, 0, False)
    assert it.state(1) == DEAD_LETTER
    assert "killed while draining" in it.record(1).reason
    it.retry(1)
    assert it.task(1).extras.drain_kills == 0


@pytest.mark.parametrize(
    ("version", "command"), [(5, ChangeCapacity(b"w1", 0)), *[(4, drain) for drain in DRAINS.values()]]
)
def test_a_pause_is_no_drain_and_older_versions_know_none(version, command):
    it = running(version)
    it.apply(command)
    assert it.close().attempts[0][1].error == "worker w1 fell silent"
    assert it.task(1).counters.leases_lost == 1


def test_a_crash_during_a_drain_counts():
    it = running()
    it.apply(DRAINS["capacity"])
    it.settle(1, cause=Cause.CRASH)
    assert it.task(1).counters.crashes == 1


def test_unconfirmed_tasks_become_suspects_only_beyond_the_bound():
    it = running()
    it.submit(spec(2))
    for kills in range(1, DRAIN_KILLS_MAX + 2):
        it.open()
        it.apply(UpdatePrefetch(b"w1", 1))
        it.apply(DRAINS["capacity"])
        it.close()
        assert [it.task(number).extras.is_suspect for number in (1, 2)] == [kills > DRAIN_KILLS_MAX] * 2
    assert it.task(2).attempts == 0


def test_only_a_registration_that_does_not_know_of_the_drain_is_told():
    it = running()
    it.apply(DRAINS["capacity"])
    assert NotifyDrain(b"w1") not in it.apply(DRAINS["registration"]).effects
    assert NotifyDrain(b"w1") in it.open(capacity=0).effects


def test_a_new_step_resets_the_count_and_a_cancel_names_the_last_step():
    it = Workflows()
    it.submit(spec(1))
    for name in ("reserve", "charge"):
        it.open()
        it.save(1, name)
        assert it.task(1).extras.drain_kills == 0
        it.apply(DRAINS["capacity"])
        it.close()
    it.cancel(1)
    assert "its worker was lost after the step 'charge'" in it.record(1).reason
