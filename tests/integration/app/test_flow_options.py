"""The priority, delay and metadata of a chain or group."""

from datetime import timedelta

import pytest

from tq import App, BadRequest, TaskFailed, chain, current, group

app = App("nowhere.invalid:1")


@app.task
def show(_=None):
    return [current()._running.delivery.priority, dict(current().metadata)]


@app.task(priority="low")
def lowly():
    return current()._running.delivery.priority


@app.task
def when():
    return current()._running.clock.now_ms()


@app.task(max_retries=0)
def broken():
    raise ValueError


@app.task
def caller():
    return current().call("flow", group(show.si()).options(priority="high", metadata={"step": "call"}))


def test_a_members_own_priority_wins(tq_app):
    inner = chain(lowly.options(priority=None).si()).options(priority=7)
    flow = group(lowly.options(priority=None).si(), lowly.si(), lowly.options(priority="normal").si(), inner)

    handle = flow.options(priority=1).options(priority="high").send()

    assert tq_app.finish(handle) == [200, 50, 150, 7]
    assert handle.info().priority == 200
    assert tq_app.finish(flow.send()) == [150, 50, 150, 7]


def test_a_chain_keeps_its_options_inside_another(tq_app):
    flow = chain(show.si(), show.si()).options(priority=9) | show.si()

    handle = flow.send()

    assert tq_app.finish(handle)[0] == 150
    assert [each.result[0] for each in tq_app.tasks(show.name)] == [9, 9, 150]


def test_metadata_reaches_the_workflow_and_every_member_whose_own_entries_win(tq_app):
    own = show.options(metadata={"step": "own"})
    flow = chain(group(own.si(), show.si()), broken.si()).on_error(show.s())

    handle = flow.options(metadata={"tenant": "acme", "step": "flow"}).send()

    with pytest.raises(TaskFailed):
        tq_app.finish(handle)
    tq_app.drain()
    tasks = tq_app.client.search_tasks(metadata="tenant=acme").tasks
    assert len(tasks) == len(tq_app.client.list_tasks().tasks) == 6
    assert [each.result[1]["step"] for each in tq_app.tasks(show.name)] == ["own", "flow", "flow"]


def test_the_options_apply_in_a_call_beside_the_callers_metadata(tq_app):
    handle = caller.options(metadata={"tenant": "acme", "step": "caller"}).send()

    assert tq_app.finish(handle) == [[200, {"tenant": "acme", "step": "call"}]]


def test_a_delay_holds_the_first_tasks_once(tq_app):
    first = group(when.si(), when.options(delay="10m").si(), when.si() | when.si())
    sent = tq_app.now

    tq_app.finish(chain(group([]), first, when.si()).options(delay="1h").send())

    minutes = [(each.result / 1000 - sent.timestamp()) / 60 for each in tq_app.tasks(when.name)]
    assert list(map(round, minutes)) == [60, 70, 60, 60, 70]


@pytest.mark.parametrize(
    ("member", "options", "problem"),
    [
        (when, {"priority": "urgent"}, "priority"),
        (when, {"delay": "soon"}, "delay"),
        (when, {"metadata": {"a": 1}}, "strings"),
        (when.options(expires="1m"), {"delay": timedelta(hours=1)}, "expires before it is due"),
        (when.options(schedule_at="2099-01-01T00:00:00Z"), {"delay": "1h"}, "drop one of them"),
        (when.options(delay="300d"), {"delay": "300d"}, "more than 365 days"),
        (when.options(metadata={"a": "x" * 40_000}), {"metadata": {"b": "x" * 40_000}}, "metadata has"),
    ],
)
def test_options_that_cannot_hold_are_refused(tq_app, member, options, problem):
    with pytest.raises(BadRequest, match=problem):
        group(member.si()).options(**options).send()
