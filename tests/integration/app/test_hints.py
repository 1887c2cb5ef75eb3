"""Warnings about code that runs, but may not do what its author meant."""

from uuid import UUID

import pytest

from tq import TaskFailed, current, group
from tq.app.hints import warn_once

SOME_ID = UUID(int=7)


@pytest.fixture
def hints(caplog):
    warn_once.cache_clear()
    return lambda: [record.getMessage() for record in caplog.records if record.name == "tq.app"]


@pytest.mark.parametrize("options", [{}, {"unique_ttl": "1h"}])
def test_a_unique_session_continues_as_the_error_says(tq_app, app, hints, options):
    @app.task(name="session", unique="{user}", **options)
    def session(user: str, changes: dict, turns: int = 2):
        ctx = current()
        message = ctx.wait_for_signal("message")
        if turns == 1:
            return message
        successor = ctx.step("continue", lambda: session.options(**changes).send(user, changes, 1).id)
        ctx.forward_signals(successor)
        return successor

    def start(user, changes):
        handle = session.send(user, changes)
        handle.signal("message", "first")
        handle.signal("message", "second")
        return handle

    assert tq_app.finish(app.handle(tq_app.finish(start("ann", {"unique": None})))) == "second"
    assert hints() == []

    with pytest.raises(TaskFailed, match=r"\.options\(unique=None\)"):
        tq_app.finish(start("bob", {}))


FLOWS = {
    "member": lambda f, **given: f.si() | f.options(**given).si(),
    "nested member": lambda f, **given: f.si() | group(f.si(), f.options(**given).si()),
    "root": lambda f, **given: (f.si() | f.si()).options(**given),
    "error handler": lambda f, **given: (f.si() | f.si()).on_error(f.options(**given).si()),
    "task": lambda f, **given: f.options(**given).si(),
}


@pytest.mark.parametrize(
    ("method", "flow"), [*(("set", name) for name in FLOWS), ("declare", "member"), ("declare", "root")]
)
def test_a_schedule_warns_that_it_ignores_a_task_id(tq_app, app, hints, method, flow):
    job, schedule = app.task(name="job")(lambda: None), getattr(app.schedules, method)

    schedule("plain", FLOWS[flow](job), every="1h")
    assert hints() == []

    schedule("nightly", FLOWS[flow](job, task_id=SOME_ID), every="1h")
    (hint,) = hints()
    assert "'nightly'" in hint and str(SOME_ID) in hint and "tq.current().task_id" in hint


def sorts_in_place(items):
    items.sort()
    return [item * 10 for item in items]


def sorts_after_answering(items):
    results = [item * 10 for item in items]
    items.sort()
    return results


def sorts_a_copy(items):
    results = {item: item * 10 for item in sorted(items)}
    return [results[item] for item in items]


def consumes(items):
    return [items.pop(0) * 10 for _ in range(len(items))]


def replaces(items):
    items[:] = [item * 10 for item in items]
    return items


@pytest.mark.parametrize("handler", [sorts_in_place, sorts_after_answering])
def test_a_batch_that_is_reordered_in_place_fails_if_the_order_matters(tq_app, app, handler):
    index = app.batch(name="index", size=3)(handler)
    handles = [index.send(item) for item in (3, 1, 2)]

    for each in handles:
        with pytest.raises(TaskFailed, match=r"reordered its list in place.*sorted\(items\)"):
            tq_app.finish(each)


@pytest.mark.parametrize(
    ("handler", "results"),
    [
        (sorts_a_copy, [30, 10, 20]),
        (consumes, [30, 10, 20]),
        (replaces, [30, 10, 20]),
        (lambda items: items.sort(), [None] * 3),
        (lambda items: items.sort() or ["ok"] * 3, ["ok"] * 3),
    ],
)
def test_a_batch_may_change_its_list_if_no_result_can_be_swapped(tq_app, app, handler, results):
    index = app.batch(name="index", size=3)(handler)
    handles = [index.send(item) for item in (3, 1, 2)]

    assert [tq_app.finish(each) for each in handles] == results


def test_a_task_that_a_startup_hook_registers_is_reported(tq_app, app, hints):
    @app.on_startup
    def import_more_tasks():
        app.task(name="late")(lambda: None)
        app.external(name="elsewhere")(lambda: None)

    tq_app.serve(app)
    tq_app.drain()
    app.task(name="between drains")(lambda: None)

    (hint,) = hints()
    assert hint.startswith("late is registered after the App has started, so a worker does not serve it")
