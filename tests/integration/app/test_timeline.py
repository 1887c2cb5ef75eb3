"""A task's timeline, against the in-memory broker and its virtual clock."""

import threading

import pytest

from tq import Fatal, RetryLater, Snooze, current
from tq.broker.engine.queries import timeline_reader, views
from tq.broker.machine import finalize, timeline
from tq.errors import TaskNotFound
from tq.model.task import Cause

SECOND_MS, HOUR_MS = 1_000, 3_600_000


@pytest.fixture
def events(tq_app):
    """Return (kind, name or attempt, outcome, duration in ms or None) for each event of a task."""

    def read(handle):
        found = tq_app.client.get_timeline(handle.id).events
        assert [each.started_ms for each in found] == sorted(each.started_ms for each in found)
        return [
            (
                one.kind,
                one.name or one.attempt,
                one.outcome,
                one.ended_ms - one.started_ms if one.ended_ms else None,
            )
            for one in found
        ]

    return read


def without_durations(found):
    return [each[:3] for each in found]


def test_a_retried_task_that_waits_shows_its_steps_and_its_earlier_failure(tq_app, app, events):
    failures = [Fatal("vendor is down")]

    @app.task
    def fulfil():
        ctx = current()
        ctx.step("charge", int)
        if failures:
            raise failures.pop()
        ctx.wait_for_signal("approved")
        return ctx.attempt

    handle = fulfil.send()
    tq_app.drain()
    tq_app.advance("1h")
    handle.retry()
    assert [each.cause for each in handle.info().attempts] == [Cause.FATAL]
    tq_app.drain()

    assert events(handle) == [
        ("submitted", 0, "", 0),
        ("run", 1, "fatal", 0),
        ("step", "charge", "done", 0),
        ("ended", 0, "dead_letter", HOUR_MS),
        ("retried", 0, "", 0),
        ("run", 2, "suspended", 0),
        ("signal", "approved", "waiting", None),
    ]
    assert "vendor is down" in tq_app.client.get_timeline(handle.id).events[1].error
    assert [each.number for each in handle.info().attempts] == [1]
    assert [len(each.attempts) for each in tq_app.client.list_tasks().tasks] == [1]

    tq_app.advance("2h")
    handle.signal("approved")
    assert tq_app.finish(handle) == 2
    assert events(handle)[-3:] == [
        ("signal", "approved", "done", 2 * HOUR_MS),
        ("run", 2, "done", 0),
        ("ended", 0, "completed", 0),
    ]
    assert [each.cause for each in handle.info().attempts] == [Cause.FATAL, Cause.DONE]


def test_waits_between_runs_are_named(tq_app, app, events):
    raised = [Snooze("7s"), RetryLater(after="5s")]

    @app.task
    def flaky():
        if raised:
            raise raised.pop()

    handle = flaky.options(delay="3s").send()
    assert events(handle)[1:] == [("scheduled", 0, "", None)]
    tq_app.advance("3s")
    tq_app.drain()
    assert events(handle)[-1] == ("backoff", 0, "", None)
    tq_app.advance("5s")
    tq_app.drain()
    assert events(handle)[-1] == ("snoozed", 0, "", None)
    tq_app.client.pause_queue("default")
    tq_app.advance("9s")
    assert events(handle)[-2:] == [("snoozed", 0, "", 7 * SECOND_MS), ("queued", 0, "", None)]
    tq_app.client.resume_queue("default")
    tq_app.finish(handle)

    assert events(handle)[1:-1] == [
        ("scheduled", 0, "", 3 * SECOND_MS),
        ("run", 1, "error", 0),
        ("backoff", 0, "", 5 * SECOND_MS),
        ("run", 2, "snoozed", 0),
        ("snoozed", 0, "", 7 * SECOND_MS),
        ("queued", 0, "", 2 * SECOND_MS),
        ("run", 3, "done", 0),
    ]


def test_the_time_in_the_queue_after_a_sleep_is_not_part_of_the_sleep(tq_app, app, events):
    handle = app.task(name="nap")(lambda: current().sleep("nap", "1h")).send()
    tq_app.drain()
    tq_app.client.pause_queue("default")
    tq_app.advance("3h")
    assert events(handle)[-2:] == [("sleep", "nap", "done", HOUR_MS), ("queued", 0, "", None)]

    tq_app.client.resume_queue("default")
    tq_app.finish(handle)
    assert ("queued", 0, "", 2 * HOUR_MS) in events(handle)


def take_a_while():
    threading.Event().wait(0.03)


def test_a_step_begins_when_its_function_is_called(tq_app, app):
    def decline():
        take_a_while()
        raise KeyError("card")

    @app.task
    def pay():
        with pytest.raises(KeyError):
            current().step("card", decline)
        current().step("invoice", take_a_while)

    handle = pay.options(delay="1h").send()
    tq_app.finish(handle)

    steps = [each for each in tq_app.client.get_timeline(handle.id).events if each.kind == "step"]
    assert {each.name: each.outcome for each in steps} == {"card": "failed", "invoice": "done"}
    assert all(each.ended_ms - each.started_ms >= 20 for each in steps)


def test_a_restart_keeps_the_discarded_steps_calls_and_compensations(tq_app, app, events):
    undo = app.task(name="undo")(lambda: None)
    failures = [Fatal("no room")]

    @app.task
    def book():
        ctx = current()
        ctx.compensate("release", undo.si())
        ctx.call("reserve", undo.options(delay="1s").si())
        if failures:
            raise failures.pop()

    handle = book.send()
    tq_app.drain()
    tq_app.advance("1s")
    tq_app.drain()
    before = events(handle)
    assert {("call", "reserve", "done", SECOND_MS), ("compensation", "release", "done", 0)} < set(before)

    tq_app.advance("1s")
    handle.retry(restart=True)
    tq_app.finish(handle)

    after = without_durations(events(handle))
    cut = after.index(("restarted", 0, ""))
    assert sorted(after[:cut], key=str) == sorted(without_durations(before), key=str)
    assert {("compensation", "release", "registered"), ("call", "reserve", "done")} < set(after[cut:])


def test_a_wait_that_timed_out_stays_after_a_retry_has_reopened_it(tq_app, app, events):
    handle = app.task(name="ask", max_retries=0)(lambda: current().wait_for_signal("ok", timeout="1h")).send()
    tq_app.drain()
    tq_app.advance("2h")
    tq_app.drain()
    handle.retry()
    tq_app.drain()
    handle.cancel()

    assert [each[2] for each in events(handle) if each[0] == "signal"] == ["timed_out", "abandoned"]


def test_a_member_is_blocked_until_its_turn(tq_app, app, events):
    step = app.task(name="step")(lambda *_: None)
    run = (step.options(delay="1h").s() | step.s()).send()
    tq_app.finish(run)

    last = tq_app.client.get_workflow(run.id).nodes[-1]
    assert events(app.handle(last.task_id.hex()))[1] == ("blocked", 0, "", HOUR_MS)


def test_long_histories_are_cut_and_say_so(tq_app, app, events, monkeypatch):
    kept = 3
    for module in (timeline, timeline_reader):
        monkeypatch.setattr(module, "TIMELINE_RECORDS_MAX", kept)
    for module in (finalize, views):
        monkeypatch.setattr(module, "ATTEMPTS_SHOWN_MAX", kept)

    @app.task
    def poll():
        for _ in range(kept + 2):
            current().sleep("pause", "1s")

    @app.task
    def snooze():
        if current().attempt <= kept + 2:
            raise Snooze("1s")

    for task, runs in ((poll, kept + 1), (snooze, kept)):
        handle = task.send()
        tq_app.finish(handle)
        kinds = [each[0] for each in events(handle)]
        assert (kinds[1], kinds.count("run"), kinds.count("queued")) == ("omitted", runs, 0)


def test_an_unknown_task_has_no_timeline(tq_app, app):
    with pytest.raises(TaskNotFound):
        tq_app.client.get_timeline(app.new_id())


def test_a_present_wait_does_not_make_the_first_one_look_scheduled(tq_app, app, events):
    @app.task
    def nap():
        current().sleep("nap", "1h")

    handle = nap.send()
    tq_app.advance("1m")
    tq_app.drain()

    assert "scheduled" not in [kind for kind, *_ in events(handle)]


def test_an_unrelated_signal_does_not_end_a_wait(tq_app, app, events):
    handle = app.task(name="order")(lambda: current().wait_for_signal("paid")).send()
    tq_app.drain()
    for name in ("other", "paid"):
        tq_app.advance("1h")
        handle.signal(name)
    tq_app.drain()

    assert [each for each in events(handle) if each[0] == "queued" and each[3]] == []


def test_a_parking_keeps_its_reason_after_the_task_has_gone_on(tq_app, deploys, events):
    def first(ctx):
        ctx.step("charge", int)
        ctx.wait_for_signal("go")

    handle = deploys.start(first)
    deploys.serve(lambda ctx: ctx.step("other", int))
    deploys.wake()
    tq_app.run_for("1h")
    assert [each[0] for each in events(handle)][-2:] == ["run", "parked"]

    deploys.serve(first)

    assert ("parked", 0, "", HOUR_MS) in events(handle)
    (run,) = [each for each in tq_app.client.get_timeline(handle.id).events if each.outcome == "parked"]
    assert "'other'" in run.error and handle.status() == "completed"
