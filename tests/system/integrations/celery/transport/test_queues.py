"""What belongs to a queue, whichever process asks: its priority order and its counts."""

import pytest
from kombu import Connection, Consumer, Exchange, Queue

from tests.support.waiting import wait_until
from tests.system.integrations.celery.conftest import ADMIN_KEY, KEY
from tq.integrations.celery.endpoint import endpoint_of


def test_a_publisher_follows_the_order_of_a_queue_that_it_has_not_declared(site, app):
    name = app.conf.task_default_queue
    video = Queue(f"{name}.video", Exchange(f"{name}.media", "topic"), "video.#", max_priority=10)
    with Connection(site.url) as connection:
        video(connection).declare()
    routes = [{"exchange": video.exchange.name, "routing_key": "video.cut"}, {"queue": video.name}]

    results = [app.send_task("add", priority=9, **route) for route in routes]

    tasks = [site.admin.get_task(each.id) for each in results]
    assert [(task.queue, task.priority) for task in tasks] == [(video.name, 159)] * 2


def test_deleting_a_queue_resets_its_order(site, app, monkeypatch):
    monkeypatch.setenv("TQ_TLS_CA", site.ca_path)
    name, url = app.conf.task_default_queue, site.url.replace(KEY, ADMIN_KEY) + "&priority=low-first"
    with endpoint_of(url).client, Connection(url) as connection:
        queue = Queue(name, max_priority=10)(connection)
        queue.declare()
        queue.delete()

    assert site.admin.get_task(app.send_task("add", priority=9).id).priority == 141


@pytest.mark.parametrize("passive", [False, True])
def test_a_declaration_counts_waiting_messages_and_consumers(site, app, passive):
    name = app.conf.task_default_queue
    for _ in range(5):
        app.send_task("add")

    with Connection(site.url) as monitor, Connection(site.url) as connection:

        def counts():
            return monitor.default_channel.queue_declare(queue=name, passive=passive)[1:]

        assert counts() == (5, 0)
        with Consumer(connection, [Queue(name)], prefetch_count=2):
            wait_until(lambda: counts() == (3, 1))
        wait_until(lambda: counts()[1] == 0)
