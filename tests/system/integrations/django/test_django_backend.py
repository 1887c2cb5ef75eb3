"""The django.tasks backend and `send_on_commit`, without the outbox."""

import asyncio
import uuid
from abc import ABC
from datetime import UTC, datetime, timedelta
from importlib import import_module
from importlib.util import find_spec

import pytest
from django.core.exceptions import ImproperlyConfigured, ObjectDoesNotExist
from django.db import connection, connections, transaction
from django.test import override_settings
from django_tasks import task_backends
from django_tasks.exceptions import TaskResultDoesNotExist
from django_tasks.signals import task_enqueued

from tq import BadRequest, TaskFailed, TaskNotFound
from tq.app.sending.connection import AppConnection

pytestmark = pytest.mark.usefixtures("worker", "without_outbox")

PACKAGES = [name for name in ("django.tasks", "django_tasks") if find_spec(name)]
"""Both on Django 6, where Wagtail still uses the backport."""


@pytest.fixture
def finish(servers):
    def wait_and_refresh(result):
        servers.finished(result.id)
        result.refresh()
        return result

    return wait_and_refresh


@pytest.fixture
def enqueued_ids():
    seen = []

    def record(task_result, **_):
        seen.append(task_result.id)

    task_enqueued.connect(record)
    yield seen
    task_enqueued.disconnect(record)


def backend_with(**options):
    from tq.integrations.django import Backend

    return Backend("other", {"OPTIONS": options})


def test_a_result_reports_the_call_and_its_outcome(servers, store, finish):
    result = store.echo.using(priority=-7, queue_name="mail").enqueue(1, ("é", None), key={"a": 1.5})
    assert result.status == "READY"

    finish(result)

    assert result.status == "SUCCESSFUL"
    assert result.return_value == [[1, ["é", None]], {"key": {"a": 1.5}}]
    assert (result.worker_ids, result.errors) == (["w1"], [])
    assert result.enqueued_at <= result.started_at == result.last_attempted_at <= result.finished_at
    stored = store.echo.get_result(result.id)
    assert (stored.args, stored.kwargs, stored.task) == (result.args, result.kwargs, result.task)
    info = servers.client.get_task(result.id)
    assert (info.task_type, info.priority, info.max_retries) == ("store.tasks.echo", 143, 0)
    assert info.timeout == timedelta(days=30)


def test_enqueue_runs_the_apps_hook_once_and_before_the_commit(servers, store):
    app, seen = task_backends["default"].app, []
    app.before_send(lambda task_type, metadata: seen.append(task_type) or {"request_id": "r1"})
    try:
        with transaction.atomic():
            result = store.echo.enqueue(1)
            assert seen == ["store.tasks.echo"]
    finally:
        app._connection.send_hooks.clear()

    assert servers.client.get_task(result.id).metadata["request_id"] == "r1" and len(seen) == 1


def test_async_code_enqueues_and_reads_results(servers, store):
    order = store.Order.objects.create(note="here")

    result = asyncio.run(store.read_django_async.aenqueue(order.pk))
    servers.finished(result.id)
    asyncio.run(result.arefresh())

    assert result.return_value == "here"


def test_a_deferred_task_is_ready_until_it_is_cancelled(servers, store):
    run_after = datetime(2100, 1, 1, tzinfo=UTC)
    result = store.echo.get_result(store.echo.using(run_after=run_after).enqueue().id)
    assert (result.status, result.task.run_after, result.started_at) == ("READY", run_after, None)

    servers.client.cancel_task(result.id)
    result.refresh()

    assert result.status == "FAILED"
    assert [each.exception_class for each in result.errors] == [TaskFailed]


def test_naive_times_are_in_the_projects_time_zone(servers, store):
    naive = datetime.fromisoformat("2100-01-01 09:00")
    with override_settings(USE_TZ=False):
        result = store.echo.get_result(store.echo.using(run_after=naive).enqueue().id)

    assert result.task.run_after == naive
    assert servers.client.get_task(result.id).schedule_at == datetime(2100, 1, 1, tzinfo=UTC)


@pytest.mark.parametrize(
    ("kind", "raised"), [("plain", KeyError), ("group", ExceptionGroup), ("long", ValueError)]
)
def test_a_failure_has_its_exception_class_and_traceback(store, finish, kind, raised):
    result = finish(store.fail.enqueue(kind))

    assert result.status == "FAILED"
    assert [each.exception_class for each in result.errors] == [raised]
    assert raised.__name__ in result.errors[0].traceback


def test_a_nested_exception_class_is_reported_as_its_importable_base(store, finish):
    (error,) = finish(store.read_django.enqueue(-1)).errors

    assert error.exception_class is ObjectDoesNotExist
    assert "Order.DoesNotExist" in error.traceback
    assert "in read_django" in error.traceback


def test_task_finished_is_sent_while_the_exception_is_handled(store, finish):
    result = finish(store.fail.enqueue("plain"))

    notes = (
        store.Order.objects.filter(note__startswith=result.id).order_by("pk").values_list("note", flat=True)
    )
    assert list(notes) == [f"{result.id} RUNNING None", f"{result.id} FAILED KeyError('sku')"]


def test_a_retry_sees_the_earlier_attempt_in_its_context(store, finish):
    result = finish(store.succeed_on_retry.using(backend="retried").enqueue())

    assert result.return_value == [result.id, "RUNNING", ["w1", "w1"], ["tq.app.control.RetryLater"]]
    assert result.attempts == 2


def test_a_timeout_is_a_failure(store, finish):
    result = finish(store.outlast_timeout.using(backend="hurried").enqueue())

    assert [each.exception_class for each in result.errors] == [TimeoutError]


def test_a_task_is_not_repeated_because_its_result_is_not_json(store, finish):
    result = finish(store.return_a_set.using(backend="retried").enqueue())

    assert [each.exception_class for each in result.errors] == [TypeError]
    assert result.errors[0].traceback.endswith("\nTypeError: Unsupported type: <class 'set'>\n")


@pytest.mark.parametrize("payload", [b"[1]", b"\x92\x90\x80"])
def test_a_malformed_call_of_a_django_task_is_dead_lettered_at_once(servers, payload):
    task = servers.finished(servers.client.submit_task("store.tasks.echo", payload))

    assert (task.status, len(task.attempts)) == ("dead_letter", 1)
    assert "payload of a Django task is JSON" in task.error.splitlines()[0]


def test_an_unknown_malformed_or_native_id_has_no_result(store):
    for result_id in (str(uuid.uuid4()), "123", store.read.send(-1).id):
        with pytest.raises(TaskResultDoesNotExist):
            store.echo.get_result(result_id)


def test_tasks_are_submitted_when_the_transaction_commits(store, finish, enqueued_ids):
    with transaction.atomic():
        order = store.Order.objects.create(note="new")
        result, handle = store.read_django.enqueue(order.pk), store.read.send_on_commit(order.pk)
        with pytest.raises(TaskResultDoesNotExist):
            result.refresh()
        with pytest.raises(TaskNotFound):
            handle.info()
        assert enqueued_ids == []

    assert (finish(result).return_value, handle.result(90)) == ("new", "new")
    assert enqueued_ids == [result.id]


def test_a_rollback_to_a_savepoint_discards_only_its_tasks(servers, store, enqueued_ids):
    with transaction.atomic():
        kept = store.echo.enqueue()
        with transaction.atomic():
            dropped = [store.echo.enqueue(), store.read.send_on_commit(1)]
            transaction.set_rollback(True)

    assert servers.finished(kept.id).succeeded
    assert enqueued_ids == [kept.id]
    for each in dropped:
        with pytest.raises(TaskNotFound):
            servers.client.get_task(each.id)


def test_tasks_can_follow_the_transactions_of_another_database(store):
    with override_settings(TQ_DATABASE="second"), transaction.atomic("second"):
        handle = store.read.options(queue="unserved").send_on_commit(1)
        with pytest.raises(TaskNotFound):
            handle.info()
    connections["second"].close()

    assert handle.status() == "pending"


@pytest.mark.parametrize("package", PACKAGES)
def test_each_installed_tasks_package_gets_its_own_signal_and_exception(store, package):
    signal, seen = import_module(f"{package}.signals").task_enqueued, []

    def record(task_result, **_):
        seen.append(task_result.id)

    signal.connect(record)
    result = store.echo.enqueue()
    signal.disconnect(record)

    assert seen == [result.id]
    with pytest.raises(import_module(f"{package}.exceptions").TaskResultDoesNotExist):
        import_module(package).default_task_backend.get_result(str(uuid.uuid4()))


def test_the_tq_app_fixture_runs_django_tasks(store, tq_app):
    result = store.echo.using(queue_name="mail").enqueue(1)

    tq_app.drain()

    result.refresh()
    assert (result.return_value, result.worker_ids) == ([[1], {}], ["tq.testing"])


def test_on_commit_can_be_turned_off(servers, store, enqueued_ids):
    with transaction.atomic():
        result = store.echo.using(backend="at_once").enqueue()

        assert servers.finished(result.id).succeeded
        assert enqueued_ids == [result.id]


def test_a_durable_wait_is_not_a_failure(store, finish):
    result = finish(store.nap.enqueue(store.Order.objects.create(note="napping").pk))

    assert (result.status, result.return_value, result.errors) == ("SUCCESSFUL", 1, [])


def test_a_signature_is_sent_on_commit(store):
    with transaction.atomic():
        handle = store.read.s(store.Order.objects.create(note="signed").pk).send_on_commit()

    assert handle.result(timeout=60) == "signed"


def test_invalid_arguments_are_refused_before_the_commit(store):
    with transaction.atomic():
        with pytest.raises(TypeError):
            store.echo.enqueue(object())
        with pytest.raises(BadRequest, match="order_id"):
            store.read.send_on_commit()


def test_sending_outside_a_transaction_opens_no_database_connection(servers, store):
    connection.close()

    assert servers.finished(store.echo.enqueue().id).succeeded
    assert connection.connection is None


def test_send_on_commit_without_the_integration_says_what_to_install(store, monkeypatch):
    monkeypatch.setattr(AppConnection, "commit_hook", None)

    with pytest.raises(BadRequest, match="INSTALLED_APPS"):
        store.read.send_on_commit(1)


def test_backends_with_one_url_share_a_client(store):
    assert {task_backends[alias].app for alias in task_backends} == {store.app}


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"RETRIES": 1}, "no option 'RETRIES'"),
        ({"ON_COMMIT": "no"}, "True or False"),
        ({"MAX_RETRIES": -1}, "max_retries is -1"),
        ({"TIMEOUT": "31d"}, "30 days"),
        ({"TIMEOUT": None}, "leave it out"),
        ({"URL": ["b1"]}, "must be a string"),
    ],
)
def test_an_invalid_option_is_named(options, message):
    with pytest.raises(ImproperlyConfigured, match=message):
        backend_with(**options)


def test_the_system_check_reports_an_invalid_url(servers):
    (error,) = backend_with(URL=f"tq://{servers.address}/Store").check()

    assert "is a namespace" in error.msg
    assert backend_with(URL=f"tq://{servers.address}").check() == []


def test_settings_give_the_shared_app_its_options_for_deploys(store, monkeypatch):
    from tq.integrations.django import project

    monkeypatch.setattr(project, "_shared", None)
    monkeypatch.setattr(project, "_apps_by_url", {})
    with override_settings(TQ_REPLAY="lenient", TQ_ON_EXHAUSTED="park"):
        app = project.shared_app()

    assert [(each.is_strict, each.parks) for each in app.definitions] == [(False, True)]


@pytest.mark.parametrize(("name", "value"), [("TQ_REPLAY", True), ("TQ_ON_EXHAUSTED", "shop.alerts.page")])
def test_an_invalid_option_for_deploys_is_refused(store, monkeypatch, name, value):
    from tq.integrations.django import project

    monkeypatch.setattr(project, "_shared", None)
    monkeypatch.setattr(project, "_apps_by_url", {})
    with (
        override_settings(**{name: value}),
        pytest.raises(ImproperlyConfigured, match=f"{name} is {value!r}"),
    ):
        project.shared_app()


def test_a_subclass_may_name_abc_before_the_backend(store):
    from tq.integrations.django import Backend

    class Audited(ABC, Backend):
        pass

    assert Audited("audited", {}).alias == "audited"
