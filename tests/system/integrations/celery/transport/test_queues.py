"""What belongs to a queue, whichever process asks: its priority order, its counts and whether it exists."""

import pytest
from amqp.exceptions import NotFound
from kombu import Connection, Consumer, Exchange, Queue

from tests.support.waiting import wait_until
from tests.system.integrations.celery.conftest import ADMIN_KEY, KEY, READER_KEY
from tq.integrations.celery.channels import declarations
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


def test_asking_for_the_client_of_redis_names_the_way_to_count(site):
    with Connection(site.url) as connection:
        assert not hasattr(connection.default_channel, "client")
        with pytest.raises(AttributeError, match=r"not Redis.*\(queue, passive=True\).message_count"):
            connection.default_channel.client.llen("celery")


def exists(site, name):
    with Connection(site.url) as connection:
        try:
            connection.default_channel.queue_declare(name, passive=True)
        except connection.channel_errors as error:
            assert isinstance(error, NotFound) and error.reply_code == 404
            return False
        return True


def test_a_queue_exists_from_its_declaration_to_its_deletion(site, app, admin_url):
    name = app.conf.task_default_queue
    assert [exists(site, each) for each in (name, name, "x" * 300)] == [False] * 3

    with Connection(site.url) as connection:
        Queue(name)(connection).declare()
    assert exists(site, name)

    site.admin.cancel_task(app.send_task("add").id)  # a finished task and a binding outlive the queue
    with Connection(admin_url) as connection:
        Queue(name)(connection).delete()
        assert not exists(site, name)
        Queue(name)(connection).declare(nowait=True)
    assert exists(site, name)


@pytest.mark.parametrize("use", ["binding", "task", "consumer"])
def test_a_queue_that_an_earlier_release_declared_exists_if_it_shows_any_use(site, app, use):
    name = app.conf.task_default_queue
    with Connection(site.url) as connection:
        queue = Queue(name, Exchange(f"{name}.exchange") if use == "binding" else None)(connection)
        queue.declare()
        if use == "task":
            site.admin.cancel_task(site.admin.submit_task("native", b"", queue=name))
        elif use == "consumer":
            Consumer(connection, [queue]).consume()
        site.admin.kv.delete(declarations.KEY, field=name)

        wait_until(lambda: exists(site, name))


def test_a_temporary_queue_exists_for_its_connection_and_leaves_no_record(site):
    with Connection(site.url) as connection:
        name = connection.channel().queue_declare(exclusive=True).queue
        assert connection.channel().queue_declare(name, passive=True) == (name, 0, 0)

    assert not exists(site, name)


def test_a_key_that_cannot_write_the_record_still_declares(site, app):
    name = app.conf.task_default_queue
    with Connection(site.url.replace(KEY, READER_KEY)) as connection:
        assert connection.default_channel.queue_declare(name) == (name, None, None)
