"""What Django expects of every task backend. Its own ImmediateBackend is the reference."""

import asyncio
import logging
from dataclasses import asdict

import pytest
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.test import override_settings
from django_tasks import task_backends
from django_tasks.exceptions import TaskResultDoesNotExist

from tq import App, Cause, Fatal, TaskFailed
from tq.integrations.django.tasks_api import loaded

pytestmark = pytest.mark.usefixtures("without_outbox")

CALLS = [
    ("echo", 1),
    *(("fail", kind) for kind in ("plain", "exit", "nested", "paragraphs", "noted", "chained", "group")),
    ("return_a_set",),
    ("return_binary",),
]


@pytest.fixture
def reference(store):
    immediate = {"BACKEND": "django_tasks.backends.immediate.ImmediateBackend"}
    with override_settings(TASKS=settings.TASKS | {"reference": immediate}):
        yield "reference"


def run(tq_app, task, *args):
    result = task.enqueue(*args)
    tq_app.drain()
    result.refresh()
    return result


def outline(result):
    """The traceback's frames differ, but not how it begins and ends."""
    errors = [(each.exception_class, each.traceback.splitlines(keepends=True)) for each in result.errors]
    return (
        (result.status, result.is_finished, result.attempts, result.args, result.kwargs),
        result._return_value,
        [(raised, lines[0], lines[-1]) for raised, lines in errors],
    )


def logged(caplog):
    records = [each for each in caplog.records if each.name == "django_tasks"]
    caplog.clear()
    return [(each.levelno, each.msg, each.args[1], each.exc_info and each.exc_info[0]) for each in records]


@pytest.mark.parametrize("call", CALLS, ids=lambda call: "-".join(map(str, call)))
def test_a_result_and_its_logs_are_those_of_djangos_own_backend(store, tq_app, reference, caplog, call):
    task = getattr(store, call[0])
    caplog.set_level(logging.DEBUG, "django_tasks")
    expected = task.using(backend=reference).enqueue(*call[1:])
    expected_logs = logged(caplog)

    result = run(tq_app, task, *call[1:])

    assert outline(result) == outline(expected)
    assert logged(caplog) == expected_logs
    assert result.enqueued_at <= result.started_at <= result.last_attempted_at <= result.finished_at
    assert not any("Exception class" in each.traceback for each in result.errors)


def test_a_task_that_waits_for_its_retry_equals_the_one_that_was_enqueued(store, tq_app):
    task = store.fail.using(backend="retried")

    result = task.get_result(run(tq_app, task, "plain").id)

    assert (result.status, result.attempts, result.task) == ("READY", 1, task)


def test_a_waiting_result_is_read_back_unchanged(store, tq_app):
    result = store.echo.enqueue(1, key=2)
    before = asdict(result)

    assert store.echo.get_result(result.id) == result
    asyncio.run(result.arefresh())
    assert asdict(result) == before


def test_a_result_names_the_backend_that_enqueued_it(store, tq_app):
    result = task_backends["retried"].enqueue(store.echo, (), {})

    assert result.backend == store.echo.get_result(result.id).backend == "retried"


def test_a_missing_result_and_that_of_another_task_are_refused(store, tq_app):
    # The task raises this one, and is of Django's own class.
    with pytest.raises(tuple(loaded("exceptions", "TaskResultMismatch"))):
        store.fail.get_result(store.echo.enqueue().id)
    with pytest.raises(TaskResultDoesNotExist, match="123"):
        asyncio.run(task_backends["default"].aget_result(123))


FRAMES = 'Traceback (most recent call last):\n  File "shop/tasks.py", line 9, in total\n'
NOT_JSON = "tq.app.control.Fatal: shop.tasks.total returned a value that is not JSON: Unsupported type"
STACK = 'Stack (most recent call last):\n  File "shop/tasks.py", line 9, in total\n'


@pytest.mark.parametrize(
    ("cause", "stored", "raised", "traceback"),
    [
        (
            Cause.ERROR,
            f"KeyError: 'sku'\n\n{FRAMES}KeyError: 'sku'\nException class: builtins.KeyError",
            KeyError,
            f"{FRAMES}KeyError: 'sku'\n",
        ),
        (
            Cause.FATAL,
            f"{NOT_JSON}\n\n{FRAMES}{NOT_JSON}\nException class: tq.app.control.Fatal",
            Fatal,
            f"{FRAMES}{NOT_JSON}\n",
        ),
        (Cause.TIMEOUT, f"timed out\n\n{STACK}", TimeoutError, f"{STACK}TimeoutError: timed out\n"),
        (Cause.CRASH, "the worker died", TaskFailed, "tq.errors.TaskFailed: the worker died\n"),
    ],
    ids=["error", "not JSON", "timeout", "crash"],
)
def test_what_a_release_stored_is_still_read(store, tq_app, cause, stored, raised, traceback):
    from tq.integrations.django.results import result_of

    info = store.app.client.get_task(run(tq_app, store.fail, "plain").id, with_payload=True)
    attempt = info.attempts[0]._replace(cause=cause, error=stored)
    view = info.view._replace(attempts=(attempt,), metadata={"django_backend": "default"})

    result = result_of(info._replace(view=view), App())

    assert [(each.exception_class, each.traceback) for each in result.errors] == [(raised, traceback)]
    assert result.enqueued_at == info.created_at


@pytest.mark.parametrize("version", ["0.7.0", "0.10.0", "0.11.0"])
def test_a_backport_whose_tasks_would_fail_is_refused_with_the_version_needed(store, monkeypatch, version):
    monkeypatch.setattr("django_tasks.__version__", version)

    with pytest.raises(ImproperlyConfigured, match=f"needs django-tasks 0.12 or later, but {version} is"):
        task_backends.create_connection("default")
