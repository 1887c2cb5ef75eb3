"""Finding a unique task, signalling it without starting it, and waiting for its result."""

import asyncio
from dataclasses import dataclass

import pytest

from tests.support.admin import Admin
from tq import App, BadRequest, Encryption, TaskFailed, TaskNotFound, current, group
from tq.messages import ListSteps
from tq.model import ids


@dataclass
class Report:
    pages: int


@pytest.fixture
def subscription(app):
    @app.task(unique="{user}", unique_ttl="1h")
    def subscription(user):
        message = current().receive("next", ["cancel"])
        message.reply(user)

    return subscription


def test_a_signal_or_ask_starts_no_task_unless_it_is_told_to(tq_app, subscription):
    for send in (subscription.s("ann").signal, subscription.s("ann").ask):
        with pytest.raises(TaskNotFound, match="start=True"):
            send("cancel")
    assert (tq_app.tasks(), subscription.s("ann").find()) == ([], None)

    handle = subscription.send("ann")

    assert (subscription.s("ann").find(), subscription.s("bob").find()) == (handle, None)
    assert subscription.s("ann").ask("cancel") == "ann"
    assert subscription.s("bob").ask("cancel", start=True) == "bob"


async def test_the_async_forms(tq_app, subscription):
    for send in (subscription.s("ann").asignal, subscription.s("ann").aask):
        with pytest.raises(TaskNotFound, match="start=True"):
            await send("cancel")
    handle = await subscription.asend("ann")
    assert await subscription.s("ann").afind() == await subscription.s("ann").asignal("cancel") == handle
    await tq_app.aclose()


def test_find_follows_the_keys_time_to_live_and_ignores_other_types(tq_app, app, subscription):
    ran, dropped = subscription.s("ann").signal("cancel", start=True), subscription.send("bob")
    dropped.cancel()
    tq_app.drain()
    assert (subscription.s("ann").find(), subscription.s("bob").find()) == (ran, None)
    tq_app.advance("1h")
    assert subscription.s("ann").find() is None

    first, second = (app.task(name=name)(lambda: None).options(unique_key="shared") for name in "ab")
    assert (first.send(), None) == (first.s().find(), second.s().find())
    with pytest.raises(BadRequest, match="no unique key"):
        app.task(name="c")(lambda: None).s().find()


def test_a_durable_signal_starts_no_task_either(tq_app, app, subscription):
    @app.task
    def unsubscribe(user):
        try:
            current().send_signal("tell", subscription.s(user), "cancel")
        except TaskNotFound as error:
            current().sleep("replay", 1)
            return "start=True" in str(error)
        return "sent"

    handle = subscription.send("ann")

    assert [tq_app.finish(unsubscribe.send(user)) for user in ("ann", "bob")] == ["sent", True]
    assert (handle.status(), len(tq_app.tasks(subscription))) == ("completed", 1)


def test_several_tasks_wait_for_one_unique_task(tq_app, app, effects):
    @app.task(unique="{month}")
    def report(month) -> Report:
        current().sleep("work", "1h")
        return Report(current().step("count", effects, 3))

    @app.task
    def mail():
        result = current().wait_for_result("report", current().send("start", report.s("May")))
        current().sleep("replay", "30d")
        return result.pages

    @app.task
    async def amail():
        handle = await current().asend("start", report.s("May"))
        return (await current().await_result("report", handle.id)).pages

    handles = [amail.send(), mail.send(), mail.send()]

    assert ([tq_app.finish(each) for each in handles], effects) == ([3, 3, 3], [3])


def test_the_wait_gives_a_groups_result_and_a_failures_class(tq_app, app):
    invert = app.task(name="invert", max_retries=0)(lambda number: 1 / number)

    @app.task
    def follow(task_id):
        try:
            return current().wait_for_result("other", task_id)
        except ZeroDivisionError as error:
            return error.task_id

    good, bad = group(invert.s(1), invert.s(2)).send(), invert.send(0)

    assert [tq_app.finish(follow.send(each.id)) for each in (good, bad)] == [[1, 0.5], bad.id]


def test_operators_see_the_task_that_each_waits_for(tq_app, app):
    follow = app.task(name="follow")(
        lambda: current().wait_for_result("other", current().wait_for_signal("id"))
    )
    pair = follow.send(), follow.send()
    for own, other in (pair, pair[::-1]):
        own.signal("id", other.id)
    tq_app.drain()

    for own, other in (pair, pair[::-1]):
        shown = Admin(tq_app.address).run("status", own.id, COLUMNS="200").out
        assert "chain" not in shown and "other: wait_for_result" in shown
        assert shown.count(f"for task {other.id}") == 3  # the reason, the tree and the step


def test_neither_a_timeout_nor_a_cancel_stops_the_other_task(tq_app, app):
    other = app.task(name="slow")(lambda: current().sleep("work", "1d")).send()

    @app.task
    async def follow():
        with pytest.raises(TimeoutError):
            await current().await_result("first", other.id, "1m")
        second = asyncio.create_task(current().await_result("second", other.id))
        await current().asleep("patience", "1m")
        second.cancel()
        await current().await_result("third", other.id)

    handle = follow.send()
    tq_app.run_for("1h")
    assert other.id in handle.info().state_reason
    handle.cancel()

    assert tq_app.finish(other) is None


@pytest.mark.parametrize(
    ("task", "text"),
    [
        (lambda: current().task_id, "could last for ever"),
        (lambda: "00000000-0000-4000-8000-000000000000", "no task"),
        (lambda: 7, "must be a handle or an id"),
    ],
)
def test_a_wait_that_cannot_end_is_refused(tq_app, app, task, text):
    handle = app.task(name="follow")(lambda: current().wait_for_result("other", task())).send()
    with pytest.raises(TaskFailed, match=text):
        tq_app.finish(handle)


@pytest.mark.parametrize("encryption", [None, Encryption(keys={"k1": bytes(32)})], ids=["plain", "encrypted"])
@pytest.mark.parametrize("is_raw", [False, True], ids=["task", "raw"])
def test_waiters_share_a_large_result(tq_app, encryption, is_raw):
    app, large = App(encryption=encryption), b"\x01" * 300_000
    source = (app.handler("source") if is_raw else app.task(name="source"))(lambda payload: large).send(b"x")

    @app.task(name="waiter")
    def waiter():
        result = current().wait_for_result("source", source)
        current().sleep("replay", "30d")
        return result == large

    handle = waiter.send()
    tq_app.run_for("1m")
    (step,) = [
        each for each in tq_app.client.call(ListSteps(ids.from_text(handle.id))).steps if each.child_id
    ]

    assert step.value_bytes < 100
    assert tq_app.finish(handle) is True
