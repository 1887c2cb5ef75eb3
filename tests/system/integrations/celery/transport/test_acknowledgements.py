"""A message's lease ends with its acknowledgement, and a crash counts only against messages that started."""

import signal

import pytest
from kombu import Connection, Consumer, Queue

from tests.support.waiting import DEADLINE_S, wait_until
from tests.system.integrations.celery.shop import make_app
from tests.system.integrations.celery.transport.conftest import extended_worker

HELD = 3
"""The worker's prefetch count."""


@pytest.fixture(scope="module")
def worker(site):
    options = ("-P", "custom", "-c", "1", "--prefetch-multiplier", str(HELD))
    with extended_worker(site, "extended", *options) as worker:
        wait_until(lambda: site.worker_of(worker), what=worker.log_tail)
        yield worker
        worker.send(signal.SIGKILL)  # a task may never end


@pytest.fixture
def served(site, worker):
    with make_app(site.url, "extended") as app:
        yield app


def statuses(site, results):
    return {task.status for task in site.admin.wait_for_tasks([each.id for each in results], DEADLINE_S)}


def is_prefetched(site, task_id):
    return "prefetched" in site.admin.get_task(task_id).state_reason


@pytest.mark.parametrize(
    ("name", "args", "status"),
    [
        ("kept", ["acknowledge"], "completed"),
        ("kept", ["accept"], "completed"),
        ("kept", ["reject"], "dead_letter"),
        ("kept", ["requeue"], "completed"),
        ("skipped", [], "completed"),
        ("add", [1, 1], "completed"),
    ],
)
def test_a_strategy_a_request_class_or_a_pool_frees_its_slots(site, served, name, args, status):
    results = [served.send_task(name, args) for _ in range(2 * HELD)]

    assert statuses(site, results) == {status}


def test_a_consumer_bootstep_frees_its_slots(site, served):
    results = [served.send_task("anything", queue="extended.plain") for _ in range(3)]

    assert statuses(site, results) == {"completed"}


def test_a_request_that_a_strategy_keeps_has_not_started_and_leaves_the_slot_free(site, served):
    kept = served.send_task("kept", ["keep"])

    wait_until(lambda: is_prefetched(site, kept.id))
    wait_until(
        lambda: any(each.capacity > 1 for each in site.admin.workers() if "extended" in each.queues),
    )


def test_a_running_task_that_its_request_acknowledges_is_recorded_as_started(site, served):
    running = served.send_task("eager")

    wait_until(lambda: site.admin.kv.count(f"celery:started:{running.id}"))
    wait_until(lambda: not is_prefetched(site, running.id))
    assert site.admin.get_task(running.id).status == "in_progress"


def test_a_plain_message_starts_when_its_callback_gets_it_and_several_are_acknowledged_at_once(site, app):
    results = [app.send_task("anything") for _ in range(4)]
    received = []
    queue = Queue(app.conf.task_default_queue)

    with Connection(site.url) as connection, Consumer(connection, [queue], on_message=received.append):
        wait_until(lambda: all(is_prefetched(site, each.id) for each in results))
        while len(received) < 3:
            connection.drain_events(timeout=DEADLINE_S)
        wait_until(lambda: [is_prefetched(site, each.id) for each in results] == [False] * 3 + [True])
        received[1].ack(multiple=True)

    assert [site.admin.get_task(each.id).status for each in results] == ["completed"] * 2 + ["pending"] * 2
