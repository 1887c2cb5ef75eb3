"""`basic_get`, as kombu's `Queue.get`, `SimpleQueue` and `compat.Consumer` use it."""

import sys
import uuid

import pytest
from amqp.exceptions import RecoverableConnectionError
from kombu import Connection, Exchange, Producer, Queue, compat

from lab.processes import Process
from tests.support.waiting import DEADLINE_S, wait_until
from tq import BadRequest, BrokerUnavailable, Task
from tq.integrations.celery.channels import channel as channels
from tq.integrations.celery.channels import poller
from tq.integrations.celery.channels.inbox import Inbox
from tq.integrations.celery.messages.envelope import Envelope, encode

TAKE_TWO = """
import os, sys
from kombu import Connection
import tq.integrations.celery.register
queue = Connection(sys.argv[1]).SimpleQueue(sys.argv[2])
first, second = queue.get_nowait(), queue.get_nowait()
if sys.argv[3] == "kill":
    os.kill(os.getpid(), 9)
first.ack()
"""


@pytest.fixture
def name():
    return f"q-{uuid.uuid4()}"


@pytest.fixture
def connection(site):
    with Connection(site.url) as connection:
        yield connection


@pytest.fixture
def queue(connection, name):
    """A SimpleQueue that holds 0, 1 and 2."""
    queue = connection.SimpleQueue(name)
    for number in range(3):
        queue.put(number)
    return queue


def drain(channel, name, **options):
    return list(iter(lambda: channel.basic_get(name, **options), None))


def payloads(messages):
    return [each.payload for each in messages]


def count(site, name, status):
    return site.admin.list_tasks(queue=name, status=status).total


def pollers(site, name):
    return [each for each in site.admin.workers() if name in each.queues]


def test_a_poller_holds_only_what_it_asked_for(site, queue, name):
    message = queue.get_nowait()

    assert (message.payload, message.delivery_info["redelivered"]) == (0, False)
    assert queue.queue.queue_declare(passive=True)[1:] == (2, 0)
    with Connection(site.url) as other:
        assert payloads(drain(other.channel(), name)) == [1, 2]
        with pytest.raises(queue.Empty):
            queue.get_nowait()


def test_an_empty_queue_is_polled_without_a_session(site, connection, name):
    assert [connection.channel().basic_get(each) for each in (name, "", "x" * 300)] == [None] * 3
    assert pollers(site, name) == []


def test_a_message_is_there_as_soon_as_it_is_published(connection, name):
    queue = connection.SimpleQueue(name)
    for number in range(10):
        queue.put(number)
        assert payloads(drain(queue.channel, name, no_ack=True)) == [number]


def test_a_requeued_message_is_counted_and_comes_next(queue):
    queue.get_nowait().requeue()
    assert queue.qsize() == 3
    queue.get_nowait().requeue()
    again = queue.get_nowait()

    assert (again.payload, again.delivery_info["redelivered"]) == (0, True)


def test_closing_keeps_acknowledgements_and_rejections_and_requeues_the_rest(site, connection, queue, name):
    with connection.channel() as channel:
        first, second, _ = drain(channel, name)
        first.ack()
        second.reject()

    wait_until(lambda: not pollers(site, name))
    assert [count(site, name, each) for each in ("completed", "dead_letter", "pending")] == [1, 1, 1]
    with pytest.raises(RecoverableConnectionError, match="closed"):
        channel.basic_get(name)


def test_channels_share_a_session_and_settle_only_their_own_messages(site, connection, queue, name):
    one, other = connection.channel(), connection.channel()
    one.basic_get(name)
    other.basic_get(name).ack(multiple=True)
    other.basic_get(name)
    assert len(pollers(site, name)) == 1

    one.close()
    assert payloads(drain(queue.channel, name)) == [0]
    other.basic_recover(requeue=True)
    assert payloads(drain(queue.channel, name)) == [2]


def test_one_acknowledgement_covers_earlier_messages_of_every_queue(site, connection, queue, name):
    connection.SimpleQueue(f"{name}.other").put("other")
    queue.get_nowait()
    queue.channel.basic_get(f"{name}.other")
    second, _ = drain(queue.channel, name)
    second.ack(multiple=True)
    queue.channel.basic_recover(requeue=True)

    assert payloads(drain(queue.channel, name)) == [2]
    assert (count(site, name, "completed"), count(site, f"{name}.other", "completed")) == (2, 1)


def test_many_messages_wait_for_one_acknowledgement_up_to_a_limit(site, name, monkeypatch):
    monkeypatch.setattr(poller, "HELD_MAX", 200)
    envelopes = (Envelope(b"%d" % n, "application/json", "utf-8", {}, {}) for n in range(201))
    site.admin.submit_tasks([Task("m", encode(each), queue=name, timeout="1d") for each in envelopes])

    with Connection(site.url) as connection:
        consumer = compat.Consumer(connection, queue=name, exchange=name, routing_key=name)
        held = [consumer.fetch() for _ in range(200)]
        with pytest.raises(BadRequest, match="holds 200 unacknowledged"):
            consumer.fetch()
        held[-1].ack(multiple=True)
        held.append(consumer.fetch(no_ack=True))

    assert payloads(held) == list(range(201))
    assert count(site, name, "completed") == 201


def test_celerys_pool_serves_a_bulk_indexer(site, app, name):
    """invenio-indexer opens a consumer per run, and settles each message before it takes the next."""
    exchange = Exchange(name)
    with app.producer_pool.acquire(block=True) as producer:
        for number in range(5):
            producer.publish(number, name, exchange=exchange, declare=[Queue(name, exchange, name)])
    seen = []

    for _ in range(3):
        with app.pool.acquire(block=True) as connection:
            consumer = compat.Consumer(connection, queue=name, exchange=name, routing_key=name)
            for message in consumer.iterqueue(limit=3):
                seen.append(message.decode())
                message.ack()
            consumer.close()

    assert (seen, count(site, name, "completed")) == (list(range(5)), 5)


def test_a_simple_buffer_is_polled_and_cleared(site, name, admin_url):
    with Connection(admin_url) as connection:
        buffer = connection.SimpleBuffer(name)
        assert buffer.qsize() == 0
        for body in ("text", b"\xff", {"n": 1}, 3):
            buffer.put(body)
        assert [buffer.get_nowait().payload for _ in range(2)] == ["text", b"\xff"]
        buffer.queue.get(no_ack=False).requeue()
        assert (buffer.clear(), buffer.qsize()) == (2, 0)

    assert count(site, name, "completed") == 2


def test_a_temporary_fanout_queue_has_a_message_as_soon_as_it_is_published(connection, name):
    queue = Queue(name, Exchange(name, "fanout"), auto_delete=True)(connection)
    queue.declare()
    for number in range(20):
        Producer(connection, queue.exchange).publish(number)
        assert payloads(drain(queue.channel, name)) == [number]


def test_a_task_that_is_no_message_is_skipped_as_a_dead_letter(site, connection, name):
    site.admin.submit_task("native", b"[1]", queue=name)
    queue = connection.SimpleQueue(name)
    queue.put("message")

    assert queue.get_nowait().payload == "message"
    wait_until(lambda: count(site, name, "dead_letter") == 1)


def test_a_paused_queue_has_nothing_ready(site, queue, name):
    site.admin.pause_queue(name)
    assert queue.queue.get() is None
    site.admin.resume_queue(name)
    assert queue.get_nowait().payload == 0


def test_a_drained_poller_takes_nothing_until_it_has_settled(site, connection, queue, name):
    message = queue.get_nowait()
    site.admin.drain_worker(str(uuid.UUID(bytes=pollers(site, name)[0].session_id)))

    with pytest.raises(BrokerUnavailable, match="drained"):
        queue.get_nowait()
    message.ack()
    assert queue.get_nowait().payload == 1


def test_an_interrupted_get_holds_no_message(site, queue, name, monkeypatch):
    queue.get_nowait().ack()

    def interrupt(*_):
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(Inbox, "run_one", interrupt)
        with pytest.raises(KeyboardInterrupt):  # noqa: PT012
            while True:  # an answer that is there at once needs no wait
                queue.get_nowait().ack()
                queue.put(3)

    def was_requeued():
        waiting = site.admin.list_tasks(queue=name, status="pending").tasks
        return any(site.admin.get_task(each.task_id).attempts for each in waiting)

    wait_until(was_requeued)
    assert (queue.qsize(), count(site, name, "in_progress")) == (2, 0)


def test_idle_pollers_are_closed_beyond_a_limit(site, connection, name, monkeypatch):
    monkeypatch.setattr(channels, "POLLERS_MAX", 2)
    queues = [connection.SimpleQueue(f"{name}.{n}", no_ack=n > 0) for n in range(3)]
    for queue in queues:
        queue.put(0)
        queue.get_nowait()

    wait_until(lambda: [len(pollers(site, f"{name}.{n}")) for n in range(3)] == [1, 0, 1])


def test_the_messages_of_a_process_that_ends_or_is_killed_are_delivered_again(site, queue, name):
    def run(ending):
        command = [sys.executable, "-c", TAKE_TWO, site.url, name, ending]
        with Process(command, log_path=site.directory / name, env={"TQ_TLS_CA": site.ca_path}) as process:
            return process.wait(DEADLINE_S)

    assert run("kill") == -9
    wait_until(lambda: queue.qsize() == 3)
    assert run("exit") == 0
    wait_until(lambda: queue.qsize() == 2)
    assert run("kill") == -9
    wait_until(lambda: queue.qsize() == 2)

    # Message 1 has now lost two workers, so the broker isolates it. That must not hide message 2.
    assert payloads(drain(queue.channel, name)) == [1, 2]


def test_closing_a_queue_requeues_what_a_blocking_get_held_in_advance(connection, name):
    for number in range(10):  # the consumer may be closed before, while or after it gets the others
        queue = connection.SimpleQueue(f"{name}.{number}")
        for body in range(3):
            queue.put(body)
        queue.get(timeout=DEADLINE_S).ack()

        queue.close()

        assert sorted(payloads(drain(connection.default_channel, f"{name}.{number}"))) == [1, 2]
