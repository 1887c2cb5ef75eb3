"""How long a Django worker parks a task that it lacks."""

import pytest

from tq import BadRequest, Cause
from tq.integrations.django import unknown_tasks
from tq.integrations.django.unknown_tasks import UnknownTasks
from tq.messages import Delivery
from tq.model import ids

HOUR_S = 3600


class Worker:
    def __init__(self):
        self.now_s = 0
        self.tasks = UnknownTasks(self.find, lambda: self.now_s)

    @staticmethod
    def find(task_type):
        raise BadRequest(f"{task_type} cannot be imported")

    def parks(self, delivery, at_s):
        self.now_s = at_s
        result = self.tasks.decline(delivery)
        assert result.cause == (Cause.SNOOZED if result.park_reason else Cause.FATAL)
        assert result.is_unintended == (result.cause == Cause.FATAL)
        return bool(result.park_reason)


def delivery(**fields):
    """It was sent long ago, as a task with a delay is."""
    return Delivery(ids.new_id(), 1, "shop.export", b"", 1, 0, "default", 0, 1, 3)._replace(**fields)


@pytest.mark.parametrize("attempt", [1, 50])
def test_each_task_is_parked_for_an_hour_after_the_worker_first_got_it(attempt):
    worker, first, second = Worker(), delivery(attempt=attempt), delivery(attempt=attempt)

    assert all(worker.parks(first, at_s) for at_s in (*range(100), HOUR_S - 1))
    assert worker.parks(second, HOUR_S - 1)
    assert not worker.parks(first, HOUR_S)
    assert worker.parks(second, 2 * HOUR_S - 2)
    assert not worker.parks(second, 2 * HOUR_S)


def test_a_task_with_saved_steps_is_parked_without_end():
    worker, task = Worker(), delivery(saved_steps=1)

    assert all(worker.parks(task, hours * HOUR_S) for hours in range(50))


def test_a_task_that_has_run_elsewhere_meanwhile_waits_anew():
    worker, task = Worker(), delivery()

    assert worker.parks(task, 0)
    assert worker.parks(task._replace(attempt=2), 2 * HOUR_S)
    assert not worker.parks(task._replace(attempt=2), 3 * HOUR_S)


def test_tasks_beyond_the_bound_end_later_and_those_that_went_elsewhere_make_room(monkeypatch):
    monkeypatch.setattr(unknown_tasks, "REMEMBERED_MAX", 2)
    worker, gone, tasks = Worker(), delivery(), [delivery() for _ in range(3)]
    assert worker.parks(gone, 0)

    hourly = [[worker.parks(task, hour * HOUR_S) for task in tasks[hour and hour - 1 :]] for hour in range(3)]
    assert hourly == [[True, True, True], [False, True, True], [False, True]]
    assert not worker.parks(tasks[2], 3 * HOUR_S)

    later = [delivery(), delivery()]
    assert [worker.parks(task, 25 * HOUR_S) for task in later] == [True, True]
    assert [worker.parks(task, 26 * HOUR_S) for task in later] == [False, False]
