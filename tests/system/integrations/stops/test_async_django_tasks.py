"""An async task of `django.tasks` is cancelled as a native one is."""

import json

import pytest

from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.parametrize(("framework", "dialect"), [("django", "sqlite")])


def run_and_stop(site, worker, name, *args, cancel=False):
    marker = site.new_path()
    payload = json.dumps({"args": [str(marker), *args]}).encode()
    task_id = site.client.submit_task(f"with_django.{name}", payload, queue=site.queue, max_retries=0)
    wait_until(marker.exists, what=worker.log_tail)
    if cancel:
        site.client.cancel_task(task_id, force=True)
    site.client.wait_for_tasks([task_id], DEADLINE_S)
    assert site.client.get_task(task_id).status == ("cancelled" if cancel else "dead_letter")


def wait_for_labels(database, expected):
    wait_until(lambda: database.labels() == expected, 60, what=lambda: str(database.labels()), every=0.05)


def test_it_is_cancelled_once_and_can_clean_up_slowly_in_the_handlers_thread(site, database):
    worker = site.start_worker(1)

    run_and_stop(site, worker, "waits", True, 12)
    run_and_stop(site, worker, "waits", False, 12, cancel=True)

    wait_for_labels(database, {"began in tq-handler": 2, "cleaned up in tq-handler": 24})


def test_a_busy_sync_call_is_interrupted_and_rolled_back(site, database):
    run_and_stop(site, site.start_worker(1), "imports")

    database.wait_until_unlocked()
    assert database.labels() == {}


def test_a_step_may_finish_after_a_cancel_but_not_after_a_timeout(site, database):
    worker = site.start_worker(1)

    run_and_stop(site, worker, "has_step", False, cancel=True)
    run_and_stop(site, worker, "has_step", True)

    wait_for_labels(database, {"charged in tq-handler": 1, "cleaned up in tq-handler": 2})


@pytest.mark.long("stops")  # the child is killed after 0.6 s, which a busy machine can use up
def test_it_cleans_up_in_a_child_process(site, database):
    run_and_stop(site, site.start_worker(1, "process"), "waits", True, 1)

    wait_for_labels(database, {"began in MainThread": 1, "cleaned up in MainThread": 1})
