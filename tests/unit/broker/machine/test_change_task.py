"""Changing a waiting task's priority, and running it early."""

from copy import copy
from heapq import heappush

import pytest

from tests.unit.broker.machine.scenario import Scenario, leased, spec, task_id
from tq.broker.machine.commands import ChangeTask, CloseSession
from tq.broker.machine.ready_queue import STALE_MIN
from tq.errors import InvalidStatus, TaskNotFound
from tq.messages import TaskRef
from tq.model.task import BLOCKED, EXPIRED, PENDING, RETRYING, SCHEDULED, Cause


@pytest.mark.parametrize("restarts", [False, True])
def test_reprioritised_task_is_ordered_by_age_within_its_new_priority(restarts: bool) -> None:
    scenario = Scenario()
    scenario.submit(spec(1), spec(2, priority=255), spec(3), spec(4, priority=255), spec(5))

    assert scenario.change(3, 255).replies == [TaskRef(task_id(3), PENDING)]
    scenario.change(1, 0)
    if restarts:
        scenario.node = scenario.node.restart()

    assert leased(scenario.open(capacity=9)) == [2, 3, 4, 5, 1]


def test_repeated_changes_deliver_the_task_once_and_leave_bounded_garbage() -> None:
    scenario = Scenario()
    scenario.submit(spec(1, priority=0), spec(2, priority=1), spec(3))

    scenario.apply(*[ChangeTask(task_id(3), turn % 2, False) for turn in range(4 * STALE_MIN)])

    assert sum(map(len, scenario.task(3).policy.queue_type.requeued.values())) <= STALE_MIN + 1
    assert leased(scenario.open(capacity=9)) == [2, 3, 1]


def test_reprioritised_task_still_expires() -> None:
    scenario = Scenario()
    scenario.submit(spec(1, expires_at_ms=scenario.now_ms + 10))
    scenario.change(1, 7)

    assert len(scenario.wait(10).ended) == 1
    assert (scenario.record(1).state, scenario.record(1).priority) == (EXPIRED, 7)


def test_attempt_that_ended_in_the_same_entry_reports_the_live_task() -> None:
    scenario = Scenario()
    scenario.submit(spec(1))
    scenario.open()

    result = scenario.apply(CloseSession(b"w1", Cause.LEASE_LOST), ChangeTask(task_id(1), 7, False))

    assert [task for task, _ in result.attempts] == result.changed == [scenario.task(1)]


def test_priority_alone_does_not_release_a_scheduled_or_blocked_task() -> None:
    scenario = Scenario()
    scenario.submit(spec(1, delay_ms=50), spec(2, dependencies=[1]))

    assert [scenario.change(number, 7).replies[0].state for number in (1, 2)] == [SCHEDULED, BLOCKED]
    scenario.node = scenario.node.restart()
    assert [scenario.task(number).policy.priority for number in (1, 2)] == [7, 7]


def test_run_now_queues_a_scheduled_task_behind_pending_ones_and_drops_its_timer() -> None:
    scenario = Scenario()
    scenario.submit(spec(1, delay_ms=60_000), spec(2))

    scenario.change(1, run_now=True)
    scenario.change(2, run_now=True)

    assert scenario.machine.next_due_ms() is None
    assert scenario.task(1).extras.schedule_at_ms == scenario.now_ms
    assert leased(scenario.open(capacity=2)) == [2, 1]


def test_run_now_skips_the_backoff_and_keeps_the_retry_count() -> None:
    scenario = Scenario()
    scenario.submit(spec(1))
    scenario.open()
    scenario.settle(1, cause=Cause.ERROR, delay_ms=500)

    assert leased(scenario.change(1, run_now=True)) == [1]

    # The second backoff ends at the same instant as the skipped one.
    scenario.settle(1, cause=Cause.ERROR, delay_ms=500)
    assert (scenario.state(1), scenario.task(1).counters.errors) == (RETRYING, 2)
    assert leased(scenario.wait(500)) == [1]


@pytest.mark.parametrize(
    ("number", "error", "text"),
    [
        (1, InvalidStatus, "running"),
        (2, InvalidStatus, "dependencies"),
        (3, InvalidStatus, "cancelled"),
        (4, TaskNotFound, "no task"),
    ],
)
def test_rejected_change_has_no_effect(number: int, error: type, text: str) -> None:
    scenario = Scenario()
    scenario.submit(spec(1), spec(2, dependencies=[1]), spec(3))
    scenario.open()
    scenario.cancel(3)

    result = scenario.change(number, 7, run_now=True)

    assert isinstance(result.replies[0], error) and text in str(result.replies[0])
    assert not result.changed


def test_a_stale_copy_of_a_task_ties_with_it_in_a_heap() -> None:
    scenario = Scenario()
    scenario.submit(spec(1))
    task = scenario.task(1)
    heap = [(task.order, task)]

    heappush(heap, (task.order, copy(task)))

    assert heap[0][1] is task
