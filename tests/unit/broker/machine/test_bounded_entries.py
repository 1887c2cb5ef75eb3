"""Granting and releasing many leases, and linking a group to many queue types, take several entries."""

import pytest

from tests.unit.broker.machine.scenario import Scenario, leased, spec
from tq.broker.machine import groups, scheduler
from tq.broker.machine.commands import ClaimTasks, LimitLeases, RaiseVersion, ReleaseLeases, UpdatePrefetch
from tq.broker.machine.handlers import sessions
from tq.messages import Done
from tq.model.task import IN_PROGRESS, PENDING, Cause, FlowSpec


def broker_with(version, tasks, **fields):
    broker = Scenario()
    broker.apply(RaiseVersion(version))
    broker.submit(*[spec(number, **fields) for number in range(tasks)])
    return broker


@pytest.mark.parametrize("flow", [None, FlowSpec(9)])
def test_ticks_fill_the_slots_that_an_entry_leaves_free(flow, monkeypatch):
    monkeypatch.setattr(scheduler, "ENTRY_LEASES_MAX", 2)
    broker = broker_with(3, 6, flow=flow)

    assert leased(broker.open(capacity=5)) == [0, 1]
    broker.node = broker.node.restart()
    assert broker.machine.next_due_ms() == broker.now_ms
    assert [leased(broker.wait(0)) for _ in range(2)] == [[2, 3], [4]]
    assert broker.machine.next_due_ms() > broker.now_ms


def test_version_2_fills_every_slot_in_one_entry(monkeypatch):
    monkeypatch.setattr(scheduler, "ENTRY_LEASES_MAX", 2)

    assert len(leased(broker_with(2, 5).open(capacity=5))) == 5


def test_lease_limit_causes_no_ticks():
    broker = broker_with(3, 2)
    broker.apply(LimitLeases(1))
    broker.open(capacity=2)

    assert broker.machine.next_due_ms() > broker.now_ms


def test_released_tasks_do_not_return_to_the_closing_session():
    broker = broker_with(3, 3)
    broker.open(capacity=3)

    assert leased(broker.apply(ReleaseLeases(b"w1", Cause.RELEASED, 2))) == []
    assert [broker.state(number) for number in range(3)] == [PENDING, PENDING, IN_PROGRESS]
    assert broker.apply(ReleaseLeases(b"gone", Cause.RELEASED, 2)).replies == [Done()]


def test_closing_in_steps_blames_the_same_tasks_as_closing_at_once():
    def close(steps):
        broker = broker_with(3, 5)
        broker.open(capacity=3)
        broker.apply(UpdatePrefetch(b"w1", 2))
        for _ in range(steps):
            broker.apply(ReleaseLeases(b"w1", Cause.LEASE_LOST, 2))
        broker.close()
        return [broker.task(number).record() for number in range(5)]

    assert close(2) == close(0)


@pytest.fixture
def many_types(monkeypatch):
    """Five queue types with a task each, of which an entry links two."""
    monkeypatch.setattr(groups, "LINKS_MAX", 2)
    monkeypatch.setattr(sessions, "LINKS_MAX", 2)
    broker = broker_with(2, 0)
    broker.submit(*[spec(number, task_type=f"t{number}") for number in range(5)])
    return broker


def linked(broker):
    return sum(bool(queue_type.groups) for queue_type in broker.machine.state.queue_types.values())


def test_session_without_slots_links_its_queue_types_in_steps(many_types):
    counts = []
    while groups.has_many_unlinked(many_types.machine.state, ("default",), ()):
        many_types.open(capacity=0, task_types=())
        counts.append(linked(many_types))

    assert counts == [2, 4, 5]


def test_first_free_slot_links_the_rest_including_new_queue_types(many_types):
    many_types.open(capacity=0, queues=("default", "later"), task_types=())
    many_types.submit(spec(5, queue="later"))

    assert leased(many_types.apply(ClaimTasks(b"w1", 9))) == list(range(6))


def test_ticks_unlink_a_removed_group(many_types):
    for _ in range(2):
        many_types.open(capacity=0, task_types=())
    many_types.close()
    assert linked(many_types) == 2

    while many_types.machine.next_due_ms() == many_types.now_ms:
        many_types.wait(0)

    assert linked(many_types) == 0
