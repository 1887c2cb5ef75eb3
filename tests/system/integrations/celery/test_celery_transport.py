"""The transport and the backend in this process, without a Celery worker."""

import logging
import subprocess
import sys
import uuid

import pytest
from celery import Celery, chord, group, states
from celery.app.task import Context
from celery.exceptions import ImproperlyConfigured, TaskRevokedError
from kombu import Connection, Exchange, Queue
from kombu.exceptions import EncodeError, OperationalError

from lab.ports import ReservedPort
from tests.support.waiting import DEADLINE_S
from tests.system.integrations.celery.conftest import ADMIN_KEY, KEY
from tests.system.integrations.celery.shop import make_app
from tq import AuthenticationFailed, BadRequest
from tq.integrations.celery.channels.exchanges import Binding
from tq.integrations.celery.endpoint import endpoint_of
from tq.integrations.celery.messages.submission import submit
from tq.integrations.celery.settings import check_settings


@pytest.fixture
def app(site):
    with make_app(site.url, f"q-{uuid.uuid4()}") as app:
        yield app


def waiting(site, app):
    return site.admin.list_tasks(queue=app.conf.task_default_queue).tasks


def test_a_kombu_user_loads_only_the_alias():
    code = "import sys, kombu; kombu.Connection('memory://').SimpleQueue('q').put(1); print(*sys.modules)"

    loaded = subprocess.check_output([sys.executable, "-c", code], text=True).split()

    assert sorted(name for name in loaded if name.split(".")[0] in ("tq", "celery")) == [
        "tq",
        "tq.integrations",
        "tq.integrations.celery",
        "tq.integrations.celery.register",
    ]


@pytest.mark.parametrize(
    ("url", "options", "text"),
    [
        ("tq://b1/My_Vhost", {}, "is a namespace"),
        ("tq://b1;tq://b2", {}, "in one URL"),
        ("tq://b1?priority=up", {}, "low-first or high-first"),
        ("tq://b1", {"ssl": True}, "broker_use_ssl"),
    ],
)
def test_a_bad_url_is_explained_before_connecting(url, options, text):
    with pytest.raises(BadRequest, match=text):
        Connection(url, **options).as_uri()


def test_the_key_is_masked_in_a_url_with_several_hosts():
    url = "tq://:se%40cret@b1:1,b2:2"
    app = Celery(broker=url, backend=url, set_as_current=False)

    assert app.connection().as_uri() == app.backend.as_uri() == "tq://:**@b1:1,b2:2"
    assert app.connection().as_uri(include_password=True) == url
    assert "cret" not in app.bugreport()


def test_an_unreachable_broker_is_an_operational_error():
    with ReservedPort() as port:
        connection = Connection(f"tq://127.0.0.1:{port.number}", connect_timeout=0.05)
        with pytest.raises(OperationalError):
            connection.ensure_connection(max_retries=0)


def test_a_wrong_key_is_not_retried(site, monkeypatch):
    monkeypatch.setenv("TQ_TLS_CA", site.ca_path)

    with Connection(site.url.replace(KEY, "wrong")) as connection, pytest.raises(AuthenticationFailed):
        connection.ensure_connection()


@pytest.mark.parametrize("task_id", [None, "not-a-uuid"])
def test_a_waiting_task_cancelled_through_tq_is_revoked_until_it_is_retried(site, app, task_id):
    result = app.tasks["add"].apply_async((1, 1), task_id=task_id)
    (task,) = waiting(site, app)
    assert result.state == states.PENDING

    site.admin.cancel_task(task.task_id)

    with pytest.raises(TaskRevokedError, match="cancelled through tq"):
        result.get(DEADLINE_S)
    assert app.AsyncResult(result.id).state == states.REVOKED
    site.admin.retry_task(task.task_id)
    assert app.AsyncResult(result.id).state == states.PENDING


def test_an_id_that_is_sent_again_after_a_cancel_is_pending(site, app):
    task_id = app.tasks["add"].delay(1, 1).id
    site.admin.cancel_task(task_id)

    assert app.tasks["add"].apply_async((1, 1), task_id=task_id).state == states.PENDING


@pytest.mark.parametrize("is_chord", [False, True])
def test_a_cancelled_member_fails_its_group_or_chord(site, app, is_chord):
    members = group(app.tasks["add"].s(n, n) for n in range(3))
    result = (chord(members, app.tasks["total"].s()) if is_chord else members).delay()

    site.admin.cancel_task(waiting(site, app)[1].task_id)

    with pytest.raises(TaskRevokedError):
        result.get(DEADLINE_S)


def test_unsupported_settings_are_named(app, caplog):
    app.conf.update(broker_transport_options={"visibility_timeout": 1})
    app.amqp.queues.add(Queue("short", message_ttl=1))

    with caplog.at_level(logging.WARNING):
        check_settings(app)

    for name in ("visibility_timeout", "message_ttl"):
        assert name in caplog.text
    with pytest.raises(ImproperlyConfigured, match="rpc://"):
        check_settings(Celery(broker=app.conf.broker_url, backend="rpc://", set_as_current=False))


def test_priorities_follow_redis_unless_the_queue_has_rabbitmq_s_argument(site, app):
    add = app.tasks["add"]
    ranked = Queue("ranked", max_priority=10)

    results = [add.apply_async((1, 1), priority=3), add.apply_async((1, 1), priority=3, queue=ranked)]

    assert [site.admin.get_task(result.id).priority for result in results] == [147, 153]


def test_a_reused_id_runs_again_and_a_repeated_publish_does_not(site, app):
    celery_id, queue = str(uuid.uuid4()), app.conf.task_default_queue
    with app.connection() as connection:
        channel = connection.channel()
        for _ in range(2):
            envelope = channel.prepare_message("[]", headers={"task": "add", "id": celery_id})
            for _ in range(2):
                submit(connection.transport.endpoint.client, envelope, queue, is_high_first=False)

    second, first = waiting(site, app)
    assert first.task_id == celery_id
    assert site.admin.get_task(second.task_id).metadata == {"celery_id": celery_id}


def test_options_that_cannot_be_serialized_are_dropped_and_purge_counts(site, app, monkeypatch):
    app.tasks["add"].apply_async((1, 1), unknown_option=object())
    app.tasks["add"].apply_async((1, 1), countdown=3600)

    monkeypatch.setenv("TQ_TLS_CA", site.ca_path)
    url = site.url.replace(KEY, ADMIN_KEY)

    with endpoint_of(url).client, Connection(url) as connection:
        queue = Queue(app.conf.task_default_queue)(connection)
        assert queue.queue_declare(passive=True).message_count == 1
        assert queue.purge() == 2


def test_plain_kombu_messages_are_requeued_rejected_and_acknowledged(site):
    with (
        Connection(site.url) as connection,
        connection.SimpleQueue(Queue("plain", Exchange("plain"))) as queue,
    ):
        queue.put({"n": 1})
        queue.get(timeout=DEADLINE_S).requeue()
        again = queue.get(timeout=DEADLINE_S)
        assert (again.payload, again.delivery_info["redelivered"]) == ({"n": 1}, True)
        again.reject()
        queue.put(b"\xff")
        queue.get(timeout=DEADLINE_S).ack()
        queue.put("held")
        queue.get(timeout=DEADLINE_S)

    statuses = [task.status for task in site.admin.list_tasks(queue="plain").tasks]
    assert statuses == ["pending", "completed", "dead_letter"]


@pytest.mark.parametrize(
    ("pattern", "matching", "other"),
    [("a.*", "a.b", "a.b.c"), ("a.#", "a", "ab"), ("#.c", "a.b.c", "a.bc"), ("a+", "a+", "aa")],
)
def test_topic_patterns_follow_amqp(pattern, matching, other):
    binding = Binding("e", "topic", pattern, "q")

    assert binding.matches(matching) and not binding.matches(other)


def test_a_success_is_final_and_results_expire(site, app):
    backend, task_id = app.backend, str(uuid.uuid4())
    backend.store_result(task_id, {"done": 1}, "PROGRESS")
    assert app.AsyncResult(task_id).info == {"done": 1}

    backend.mark_as_done(task_id, 7)
    backend.mark_as_failure(task_id, ValueError())

    assert app.AsyncResult(task_id).get(timeout=0) == 7
    assert site.admin.kv.items(backend.get_key_for_task(task_id))[0].expires_at_ms
    app.AsyncResult(task_id).forget()
    assert app.AsyncResult(task_id).state == states.PENDING
    with pytest.raises(EncodeError, match="too large"):
        backend.mark_as_done(task_id, "x" * (11 << 20))


def test_a_chord_sends_its_body_once_per_application_however_often_members_report(site, app, monkeypatch):
    frozen = chord([app.tasks["add"].s(n, n) for n in range(2)], app.tasks["total"].s())
    frozen.freeze()
    # As if each worker died between sending the body and cleaning up.
    monkeypatch.setattr(type(app.backend.client.kv), "delete", lambda *_, **__: None)
    monkeypatch.setattr(type(app.backend.client.kv), "delete_nowait", lambda *_, **__: None)

    for applications in (1, 2):
        result = frozen.apply_async()
        body = app.tasks["total"].s().set(task_id=result.id)
        for index in (0, 0, 1, 1, 0):
            member = result.parent.results[index]
            request = Context(id=member.id, group=result.parent.id, group_index=index, chord=body)
            app.backend.on_chord_part_return(request, states.SUCCESS, index)

        assert [task.task_type for task in waiting(site, app)].count("total") == applications
