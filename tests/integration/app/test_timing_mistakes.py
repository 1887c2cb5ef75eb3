"""Mistakes with expiry, schedules and retries get advice that works."""

from datetime import timedelta

import pytest

from tq import App, BadRequest, Debounce, Fatal, RetryLater, TaskFailed, current

SECOND = timedelta(seconds=1)


@pytest.mark.parametrize(
    "options",
    [
        lambda now: {"delay": "5s"},
        lambda now: {"delay": "2s"},
        lambda now: {"schedule_at": now + 5 * SECOND},
        lambda now: {"debounce": "5s"},
    ],
)
def test_a_duration_that_ends_before_the_task_is_due_is_refused(tq_app, options):
    remind = App().task(lambda: None, name="remind", expires="2s")

    with pytest.raises(BadRequest, match="remind expires before it is due"):
        remind.options(**options(tq_app.now)).send()
    assert tq_app.tasks(remind) == []


@pytest.mark.parametrize(
    ("options", "status"),
    [
        (lambda now: {"delay": "5s", "expires": now + 2 * SECOND}, "expired"),
        (lambda now: {"delay": "1s"}, "completed"),
        (lambda now: {"debounce": Debounce("5s", max_wait="1s")}, "completed"),
    ],
)
def test_a_deadline_and_a_later_expiry_are_accepted(tq_app, options, status):
    handle = App().task(lambda: None, name="remind", expires="2s").options(**options(tq_app.now)).send()
    for _ in range(5):
        tq_app.advance("1s")
        tq_app.drain()

    assert handle.status() == status


def sweep(limit=0):
    return [limit, current()._running.delivery.queue]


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


def test_a_cron_expression_may_have_tabs(tq_app):
    app = App()
    report = app.cron("0\t3 * *\t*", name="report", overlap="skip")(lambda: None)
    tq_app.serve(app)
    app.schedules.set("extra", report.s(), cron="0\t4 * * *")

    assert [(each.cron, each.overlap) for each in app.schedules.list()] == [
        ("0 4 * * *", "allow"),
        ("0 3 * * *", "skip"),
    ]
