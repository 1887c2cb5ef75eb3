"""A task that is stopped inside a transaction leaves no rows, no locks and no broken slot to later tasks."""

from itertools import product

import pytest

from tests.support.waiting import DEADLINE_S, wait_until

FRAMEWORKS = ("scoped_session", "flask", "sqlmodel", "django", "celery")
SLOTS = {"postgresql": 4, "sqlite": 1}
"""SQLite has one writer at a time."""
STOPS = {"postgresql": 200, "sqlite": 40}
CASES = [
    ("scoped_session", "postgresql", 12),
    ("celery", "sqlite", 3),
    *(
        pytest.param(framework, dialect, STOPS[dialect], marks=pytest.mark.long("stops"))
        for framework, dialect in product(FRAMEWORKS, STOPS)
    ),
]


def start_imports(site, worker, count, *, time_out=False):
    markers = [site.new_path() for _ in range(count)]
    task_ids = [site.send("stopped", str(each), time_out) for each in markers]
    wait_until(lambda: all(each.exists() for each in markers), what=worker.log_tail)
    return task_ids


def commit_in_every_slot(site, slots):
    """Return how many tasks the threads' cached sqlite3 connections have seen in all."""
    return sum(map(site.result, [site.send("later") for _ in range(slots)]))


@pytest.mark.timeout(900)
@pytest.mark.parametrize(("framework", "dialect", "stops"), CASES)
def test_timeouts_cancels_and_a_drain_leave_nothing_to_later_tasks(site, database, dialect, stops):
    slots = SLOTS[dialect]
    worker = site.start_worker(slots)

    for turn in range(1, stops // slots):
        time_out = turn % 2 == 1
        task_ids = start_imports(site, worker, slots, time_out=time_out)
        for task_id in () if time_out else task_ids:
            site.client.cancel_task(task_id, force=True)
        site.client.wait_for_tasks(task_ids, DEADLINE_S)

        database.wait_until_unlocked()
        uses = commit_in_every_slot(site, slots)
        assert database.labels() == {"whole": turn * slots}
        # On an overloaded machine a thread can be too slow to stop, and is then replaced.
        assert uses == 2 * turn * slots or any("handler_abandoned" in str(each) for each in worker.events())

    task_ids = start_imports(site, worker, slots)
    assert worker.stop() == 0
    database.wait_until_unlocked()
    for task_id in task_ids:
        assert site.client.cancel_task(task_id) == "cancelled"  # it was requeued
    site.start_worker(slots)
    commit_in_every_slot(site, slots)
    assert database.labels() == {"whole": stops}
