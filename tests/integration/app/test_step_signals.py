"""Signals that cannot be decoded, that a task does not read, or that several waits accept."""

import asyncio
from dataclasses import make_dataclass

import pytest

from tq import TaskFailed, current
from tq.app.values.classes import ValueTypes
from tq.app.values.serialization import pack_result
from tq.errors import InvalidStatus
from tq.messages.workflows import DONE, FAILED, SIGNAL

JUNK = b"\xc1"


@pytest.fixture
def approve(app):
    @app.task(max_retries=0)
    def approve():
        answer = current().wait_for_signal("answer", timeout="1h")
        current().sleep("replay", "1h")
        return repr(answer)

    return approve


@pytest.fixture
def newer():
    """A class that the App does not know, and a signal's value of it."""
    cls = make_dataclass("Answer", ["by"])
    return cls, pack_result(cls("ops"), ValueTypes((), {cls: None}))


@pytest.mark.parametrize("is_early", [False, True])
@pytest.mark.parametrize("is_junk", [False, True])
def test_a_signal_that_cannot_be_decoded_is_skipped(tq_app, approve, warnings, newer, is_early, is_junk):
    handle = approve.send()
    if not is_early:
        tq_app.drain()
    tq_app.client.signal(handle.id, "answer", JUNK if is_junk else newer[1])
    handle.signal("answer", "yes")

    assert tq_app.finish(handle) == "'yes'"
    assert [each.state for each in tq_app.client.list_steps(handle.id) if each.kind == SIGNAL] == [
        FAILED,
        DONE,
    ]
    assert ["signal 'answer'" in each for each in warnings("signal_rejected")] == [True]
    assert warnings("step_not_reached") == []


def test_a_skipped_signal_does_not_move_the_deadline(tq_app, approve):
    started_ms, handle = tq_app.clock.now_ms(), approve.send()
    for _ in range(2):
        tq_app.drain()
        tq_app.advance("20m")
        tq_app.client.signal(handle.id, "answer", JUNK)

    with pytest.raises(TaskFailed, match="times out, although a signal came"):
        tq_app.finish(handle)
    assert tq_app.clock.now_ms() - started_ms == 3_600_000


def test_a_signal_of_a_newer_class_waits_for_a_deploy(tq_app, app, approve, newer):
    handle = approve.send()
    tq_app.client.signal(handle.id, "answer", newer[1])
    for _ in range(6):
        tq_app.drain()
        tq_app.advance(15)
    app.register_type(newer[0])

    assert tq_app.finish(handle) == "Answer(by='ops')"


def test_a_signal_that_an_earlier_run_used_is_never_skipped(tq_app, app, approve, newer):
    app.register_type(newer[0])
    handle = approve.send()
    tq_app.client.signal(handle.id, "answer", newer[1])
    tq_app.drain()
    newer[0].__qualname__ = "Renamed"
    app.register_type(newer[0])

    with pytest.raises(TaskFailed, match=r"cannot read the saved signal 'answer'.*unknown class"):
        tq_app.finish(handle)


def test_unread_signals_are_reported(tq_app, app, warnings):
    handle = app.task(name="once")(lambda: current().wait_for_signal("item")).send()
    for item in range(2):
        handle.signal("item", item)

    assert tq_app.finish(handle) == 0
    assert "unread signals (signal 'item')" in warnings("signals_unread")[0]


def test_a_successor_gets_each_unread_signal_once_and_in_order(tq_app, app, effects, warnings):
    @app.task
    async def successor():
        return [await current().await_signal(name) for name in ("item", "item", "other", "item")]

    @app.task
    def loop():
        ctx = current()
        effects(ctx.wait_for_signal("item"))
        successor_id = ctx.step("continue", lambda: successor.send().id)
        ctx.step("meanwhile", app.handle(ctx.task_id).signal, "item", 2)
        ctx.forward_signals(successor_id)
        ctx.sleep("replay", 1)
        return successor_id

    handle = loop.send()
    for name, value in (("item", 0), ("item", 1), ("other", "x")):
        handle.signal(name, value)
    tq_app.drain()
    with pytest.raises(InvalidStatus):
        handle.signal("item", "refused")
    following = app.handle(tq_app.finish(handle))
    following.signal("item", 3)

    assert tq_app.finish(following) == [1, 2, "x", 3]
    assert (set(effects), warnings()) == ({0}, [])


def test_signals_follow_a_successor_that_has_already_handed_its_own_on(app, tq_app, effects):
    @app.task
    def loop(generation):
        ctx = current()
        for _ in range(2 if generation < 2 else 3):
            ctx.step("store", effects, ctx.wait_for_signal("item"))
        if generation == 2:
            return
        successor_id = ctx.step("continue", lambda: loop.send(generation + 1).id)
        if generation == 0:
            for value in "abc":
                ctx.step("meanwhile", app.handle(successor_id).signal, "item", value)
            ctx.sleep("fall behind", 1)
        ctx.forward_signals(successor_id)

    handle = loop.send(0)
    for value in range(4):
        handle.signal("item", value)
    tq_app.finish(handle)
    tq_app.drain()

    assert list(effects) == [0, 1, "a", "b", "c", 2, 3]


def test_the_warning_names_the_signal_that_a_select_has_skipped(app, tq_app, warnings):
    @app.task
    def choose():
        return current().select("next", ["approve", "refuse"])[0]

    handle = choose.send()
    tq_app.client.signal(handle.id, "refuse", JUNK)
    handle.signal("approve")

    assert tq_app.finish(handle) == "approve"
    assert ["sent as 'refuse'" in each for each in warnings("signal_rejected")] == [True]


async def by_name(ctx, _):
    return await ctx.await_signal("vote")


async def by_select(ctx, name):
    return (await ctx.aselect(name, ["veto", "vote"]))[1]


async def by_receive(ctx, name):
    return (await ctx.areceive(name, ["vote"])).value


@pytest.mark.parametrize("other_waits", [0, 20])
@pytest.mark.parametrize("late", [by_select, by_receive])
@pytest.mark.parametrize("early", [by_name, by_select, by_receive])
def test_waits_that_share_a_signal_get_its_values_in_order(app, tq_app, early, late, other_waits):
    """Both signals arrive while the early wait is open, and before the late one begins."""
    unsent = [1, 2]

    @app.task(max_retries=0)
    async def count():
        ctx = current()
        others = [asyncio.create_task(ctx.await_signal(f"other {each}")) for each in range(other_waits)]
        first = asyncio.create_task(early(ctx, "early"))
        await ctx.astep("open", asyncio.sleep, 0.01)
        while unsent:
            tq_app.client.signal(handle.id, "vote", pack_result(unsent.pop(0), app._connection.value_types))
        second = asyncio.create_task(late(ctx, "late"))
        votes = [await each for each in asyncio.as_completed([first, second])]
        for each in others:
            each.cancel()
        await ctx.asleep("replay", "1h")
        return votes

    handle = count.send()

    assert tq_app.finish(handle) == [1, 2]
