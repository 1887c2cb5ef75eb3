"""Mistakes with expiry, schedules and retries get advice that works."""

from datetime import timedelta

import pytest

from tq import App, BadRequest, Fatal, RetryLater, TaskFailed, current
from tq.app.hints import warn_once

SECOND = timedelta(seconds=1)


@pytest.mark.parametrize(
    ("options", "status", "warnings"),
    [
        (lambda now: {"delay": "5s"}, "expired", 1),
        (lambda now: {"delay": "2s"}, "expired", 1),
        (lambda now: {"schedule_at": now + 5 * SECOND}, "expired", 1),
        (lambda now: {"delay": "5s", "expires": now + 2 * SECOND}, "expired", 0),
        (lambda now: {"delay": "1s"}, "completed", 0),
    ],
)
def test_a_duration_that_ends_before_the_task_is_due_is_warned_of(tq_app, caplog, options, status, warnings):
    warn_once.cache_clear()
    remind = App().task(lambda: None, name="remind", expires="2s")

    handles = [remind.options(**options(tq_app.now)).send() for _ in range(2)]
    for _ in range(5):
        tq_app.advance("1s")
        tq_app.drain()

    assert {handle.status() for handle in handles} == {status}
    assert caplog.text.count("remind expires before it is due") == warnings


def sweep(limit=0):
    return [limit, current().delivery.queue]


def test_a_declared_call_keeps_its_arguments_and_options(tq_app):
    app = App()
    task = app.task(sweep, name="sweep", queue="heavy", expires="2h")
    app.schedules.declare("sweep", task.s(10), every="1h")
    tq_app.serve(app)

    tq_app.advance("1h")

    assert [each.result for each in tq_app.drain()] == [[10, "heavy"]]


def test_stacked_decorators_need_two_names_and_keep_their_own_options():
    app = App()
    task = app.task(sweep, queue="heavy")

    with pytest.raises(BadRequest, match=r"already registered; to schedule it, use app.schedules.declare"):
        app.cron("0 3 * * *")(task)
    app.cron("0 3 * * *", name="nightly")(task)

    assert [each.options.queue for each in app.definitions] == ["heavy", "default"]


@pytest.mark.parametrize("error", [RetryLater("1m"), Fatal("no")])
def test_a_task_that_returns_a_control_exception_is_told_to_raise_it(tq_app, error):
    with pytest.raises(TaskFailed, match=f"returned {type(error).__name__}, .* raise it"):
        tq_app.finish(App().task(lambda: error, name="job").send())
