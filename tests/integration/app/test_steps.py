"""Durable steps, sleeps, calls and signals, against the in-memory broker."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import copy_context
from dataclasses import dataclass
from datetime import date
from functools import cache, partial

import pytest

from tests.integration.app import parcels
from tq import AsyncClient, Client, Snooze, current, group
from tq.app.steps import POSTPONE_MS, REQUEST_TRIES_MAX
from tq.errors import (
    AuthenticationFailed,
    BadRequest,
    InvalidStatus,
    OutcomeUnknown,
    PayloadTooLarge,
    QueueFull,
    TaskFailed,
)
from tq.model import limits

HOUR_MS = 3_600_000


@dataclass
class Approval:
    day: date


@pytest.fixture
def double(app):
    return app.task(name="double")(lambda value: value * 2)


def test_a_three_day_workflow_runs_each_step_once_and_uses_no_retry(tq_app, app, double, effects):
    @app.task(max_retries=0, timeout=1)
    def fulfil(order):
        ctx = current()
        ctx.step("charge", effects, "charge")
        label = ctx.call("label", double.s(order))
        answer = ctx.wait_for_signal("approved", timeout="3d")
        ctx.sleep("cool-off", "1h")
        return [ctx.step("ship", effects, value=label), answer == Approval(date(2030, 1, 1)), ctx.attempt]

    started_ms = tq_app.clock.now_ms()
    handle = fulfil.send(7)
    tq_app.drain()
    tq_app.advance("71h")
    app.handle(handle.id).signal("approved", Approval(date(2030, 1, 1)))

    assert tq_app.finish(handle) == [14, True, 1]
    assert tq_app.clock.now_ms() - started_ms == 72 * HOUR_MS
    assert effects == ["charge", 14]
    assert len(tq_app.tasks(double)) == 1
    steps = tq_app.client.list_steps(handle.id)
    assert [step.name for step in steps] == ["charge", "label", "approved", "cool-off", "ship"]
    with pytest.raises(InvalidStatus):
        handle.signal("approved")


async def test_the_async_forms_do_the_same(tq_app, app, double, effects):
    async def charge():
        return effects("charge")

    @app.task
    async def fulfil():
        ctx = current()
        values = [await ctx.astep("charge", charge), await ctx.astep("plain", effects, "plain")]
        values.append(await ctx.acall("labels", group(double.s(1), double.s(2) | double.s())))
        await ctx.asleep("cool-off", "1h")
        return [*values, await ctx.await_signal("approved")]

    handle = await fulfil.asend()
    await handle.asignal("approved")
    result = await tq_app.afinish(handle)
    await tq_app.aclose()

    assert result == ["charge", "plain", [2, 8], None]
    assert effects == ["charge", "plain"]


def test_a_step_returns_the_same_typed_value_in_every_run(tq_app, app, effects):
    @app.task
    def ship():
        ctx = current()
        effects((ctx.step("pack", parcels.pack, 1), ctx.step("pair", lambda: (1, bytearray(b"x")))))
        ctx.sleep("pause", 1)

    tq_app.finish(ship.send())

    assert effects == [(parcels.Parcel((1, 2)), (1, b"x"))] * 2
    assert [type(pair[1]) for _, pair in effects] == [bytes, bytes]


@pytest.mark.parametrize("function", [parcels.Parcel, partial(parcels.pack), cache(parcels.pack)])
def test_any_callable_names_the_classes_of_its_result(tq_app, app, function):
    task = app.task(name="kind")(lambda: type(current().step("pack", function, 1)).__name__)

    assert tq_app.finish(task.send()) == "Parcel"


def test_a_retry_resumes_after_more_than_a_page_of_steps(tq_app, app, effects):
    count = limits.PAGE_STEPS_MAX + 1

    @app.task
    def loop():
        values = [current().step("item", effects, n) for n in range(count)]
        if current().attempt == 1:
            raise ValueError("not yet")
        return values

    handle = loop.send()

    assert tq_app.finish(handle) == effects == list(range(count))
    assert len(tq_app.client.list_steps(handle.id)) == count


def test_steps_that_each_fail_once_do_not_use_up_the_retries(tq_app, app, effects):
    task = app.task(name="five", max_retries=1)(
        lambda: [current().step(n, effects.failing, n) for n in "abcde"]
    )

    assert tq_app.finish(task.send()) == list("abcde")


def test_signals_of_one_name_arrive_in_order_and_a_timeout_is_final(tq_app, app):
    @app.task
    def collect():
        ctx, values = current(), []
        with suppress(TimeoutError):
            while True:
                values.append(ctx.wait_for_signal("item", timeout="1h"))
        ctx.sleep("pause", "1h")
        return values

    handle = collect.send()
    handle.signal("item", 1)
    tq_app.drain()
    handle.signal("item", 2)
    tq_app.drain()
    tq_app.advance("1h")
    tq_app.drain()
    handle.signal("item", "late")

    assert tq_app.finish(handle) == [1, 2]


def test_steps_inside_a_step_do_not_shift_the_numbering(tq_app, app, effects):
    @app.task
    def outer():
        ctx = current()

        def inner():
            ctx.sleep("pause", 1)
            return ctx.step("x", effects, "inner")

        values = [ctx.step("outer", inner), ctx.step("x", effects, "outer")]
        ctx.sleep("pause", 1)
        return values

    assert tq_app.finish(outer.send()) == effects == ["inner", "outer"]


def test_a_swallowed_suspension_still_suspends_and_runs_no_cleanup_step(tq_app, app, effects):
    @app.task
    def stubborn():
        ctx = current()
        with suppress(BaseException):
            try:
                ctx.sleep("pause", "1h")
            except Exception:  # noqa: BLE001
                effects("caught")
            finally:
                ctx.step("clean up", effects, "cleaned")
        return "done"

    handle = stubborn.send()
    tq_app.drain()
    assert (handle.status(), effects) == ("scheduled", [])

    assert (tq_app.finish(handle), effects) == ("done", ["cleaned"])


async def gather_all(*branches):
    return await asyncio.gather(*branches)


async def gather_with_exceptions(*branches):
    return await asyncio.gather(*branches, return_exceptions=True)


async def task_group(*branches):
    async with asyncio.TaskGroup() as tasks:
        started = [tasks.create_task(branch) for branch in branches]
    return [task.result() for task in started]


@pytest.mark.parametrize("join", [gather_all, gather_with_exceptions, task_group])
def test_a_wait_lets_concurrent_steps_finish(tq_app, app, double, effects, join):
    async def slow(value):
        await asyncio.sleep(0.01)
        return effects(value)

    @app.task(max_retries=0)
    async def fan_out():
        ctx = current()

        async def branch():
            first = await join(ctx.astep("a", slow, "a"))
            return [*first, await ctx.astep("b", slow, "b")]

        children = (ctx.acall("child", double.s(n)) for n in (1, 2))
        return await join(ctx.await_signal("go"), branch(), *children)

    handle = fan_out.send()
    assert [sent.task_type for sent in tq_app.drain()].count("double") == 2
    assert effects == ["a", "b"]
    handle.signal("go", "now")

    assert tq_app.finish(handle) == ["now", ["a", "b"], 2, 4]
    assert effects == ["a", "b"]


def test_the_first_of_two_signals_wins(tq_app, app):
    @app.task
    async def race():
        waits = [asyncio.create_task(current().await_signal(name)) for name in ("yes", "no")]
        done, pending = await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
        for wait in pending:
            wait.cancel()
        return [wait.result() for wait in done] if pending else await asyncio.gather(*done)

    handle = race.send()
    tq_app.drain()
    handle.signal("no", "refused")

    assert tq_app.finish(handle) == ["refused"]


def test_threads_of_one_task_share_its_steps(tq_app, app, effects):
    @app.task
    def parallel():
        ctx = current()
        with ThreadPoolExecutor(4) as pool:
            futures = [pool.submit(copy_context().run, ctx.step, f"s{n}", effects, n) for n in range(8)]
        ctx.sleep("pause", 1)
        return [future.result() for future in futures]

    assert tq_app.finish(parallel.send()) == sorted(effects) == list(range(8))


@pytest.mark.parametrize("join", [gather_all, task_group])
@pytest.mark.parametrize("first", ["step", "call"])
def test_branches_that_reach_a_shared_name_in_any_order_are_refused(tq_app, app, double, join, first):
    @app.task
    async def fan_out(name):
        ctx = current()

        async def branch(n):
            if first == "step":
                value = await ctx.astep("fetch", asyncio.sleep, 0.02 - n * 0.01, n)
            else:
                value = await ctx.acall("fetch", double.options(delay=3 - n).s(n / 2))
            return await ctx.acall(name.format(n), double.s(value))

        await ctx.astep("start", int)
        return await join(*map(branch, range(3)))

    assert tq_app.finish(fan_out.send("double {}")) == [0, 2, 4]
    with pytest.raises(TaskFailed, match="call 'double': concurrent branches share this name"):
        tq_app.finish(fan_out.send("double"))


def test_branches_that_follow_each_other_may_share_names(tq_app, app, effects):
    @app.task(max_retries=0)
    async def batches():
        ctx = current()

        async def both(n):
            return [await ctx.astep("a", effects, n), await ctx.astep("b", effects, n + 1)]

        values = await both(0)
        for n in (2, 4):
            values += await asyncio.create_task(both(n))
        values += await asyncio.gather(*(ctx.astep("b", effects, n) for n in (6, 7)))
        values += await both(8)
        await ctx.asleep("replay", 1)
        return values

    assert tq_app.finish(batches.send()) == effects == list(range(10))


def test_threads_cannot_use_a_name_at_the_same_time(tq_app, app):
    @app.task
    def parallel():
        ctx, both_started = current(), threading.Barrier(2, timeout=30)

        def hold():
            both_started.wait()
            both_started.wait()

        with ThreadPoolExecutor(1) as pool:
            pool.submit(ctx.step, "fetch", hold)
            both_started.wait()
            try:
                ctx.step("fetch", pytest.fail)
            finally:
                both_started.wait()

    with pytest.raises(TaskFailed, match="step 'fetch': concurrent branches share this name"):
        tq_app.finish(parallel.send())


def test_a_cancelled_workflow_gives_its_reason_once(tq_app, double):
    handle = group(double.s(1)).send()
    handle.cancel()

    with pytest.raises(TaskFailed) as failed:
        handle.result()
    assert str(failed.value).count(handle.info().state_reason) == 1


def test_middleware_sees_a_suspension_as_a_snooze(tq_app, app, effects):
    @app.middleware
    def record(call, ctx):
        return effects(call())

    @app.middleware
    async def record_async(call, ctx):
        return effects(await call())

    @app.task
    def nap():
        current().sleep("nap", 1)

    @app.task
    async def nap_async():
        await task_group(current().asleep("nap", 1))

    tq_app.finish((nap.si() | nap_async.si()).send())

    assert [type(each) for each in effects] == [Snooze, type(None)] * 2


@pytest.mark.parametrize("failing", ["charge", "ship"])
def test_middleware_that_calls_the_handler_again_repeats_no_finished_step(tq_app, app, effects, failing):
    @app.middleware
    def try_twice(call, ctx):
        try:
            return call()
        except ConnectionError:
            return call()

    @app.task
    def order():
        for name in ("charge", "ship"):
            current().step(name, effects.failing if name == failing else effects, name)

    handle = order.send()
    tq_app.finish(handle)

    assert sorted(effects) == sorted(["charge", "ship", failing])
    assert ("calls the handler again" in handle.info().attempts[0].error) == (failing == "ship")


def test_a_failed_child_dead_letters_its_parent_and_a_retry_resumes_both(tq_app, app, effects):
    @app.task(max_retries=0)
    def child():
        if len(effects) == 1:
            raise ValueError(effects("broken"))
        return "repaired"

    @app.task(max_retries=5)
    def parent():
        current().step("before", effects, "before")
        return current().call("child", child.s())

    handle = parent.send()
    with pytest.raises(TaskFailed, match="ValueError: broken"):
        tq_app.finish(handle, within=0)
    assert len(handle.info().attempts) == 1
    handle.retry()

    assert tq_app.finish(handle) == "repaired"
    assert effects == ["before", "broken"]


def test_a_parent_can_handle_a_failure_and_read_raw_and_typed_results(tq_app, app, effects):
    failing = app.task(name="failing", max_retries=0)(lambda: 1 / 0)
    upper = app.handler("upper")(lambda payload: payload.upper())
    pack = app.task(parcels.pack)

    @app.task
    def parent():
        ctx = current()
        try:
            ctx.call("failing", failing.s())
        except TaskFailed as failure:
            problem = failure.error.splitlines()[0]
        return [problem, ctx.call("raw", upper.s(b"a")), ctx.call("typed", group(pack.s(3)))[0].size]

    assert tq_app.finish(parent.send()) == ["ZeroDivisionError: division by zero", b"A", [3, 2]]


def test_cancelling_a_parent_cancels_its_child(tq_app, app, double):
    parent = app.task(name="parent")(lambda: current().call("child", double.options(delay="1h").s(1)))
    handle = parent.send()
    tq_app.drain()
    handle.cancel()

    assert [sent.status for sent in tq_app.tasks()] == ["cancelled", "cancelled"]


def test_a_lost_lease_stops_the_attempt(tq_app, app, effects):
    @app.task(timeout=1)
    def slow():
        ctx = current()
        with suppress(Exception):
            ctx.step("first", tq_app.advance, "1m" if ctx.attempt == 1 else 0)
        return ctx.step("second", effects, ctx.attempt)

    assert tq_app.finish(slow.send()) == 2
    assert effects == [2]


@pytest.mark.parametrize(("lost_replies", "waited_ms"), [(3, 0), (REQUEST_TRIES_MAX, POSTPONE_MS)])
def test_lost_replies_do_not_reach_the_handler(tq_app, app, effects, monkeypatch, lost_replies, waited_ms):
    errors, call = [OutcomeUnknown()] * lost_replies, tq_app.client.call

    def lose_reply(request, **options):
        reply = call(request, **options)
        if errors:
            raise errors.pop()
        return reply

    monkeypatch.setattr(tq_app.client, "call", lose_reply)
    charge = app.task(name="charge", max_retries=0)(lambda: current().step("charge", effects, "charged"))
    started_ms = tq_app.clock.now_ms()

    assert [tq_app.finish(charge.send())] == effects == ["charged"]
    assert tq_app.clock.now_ms() - started_ms == waited_ms


def refuse_the_key(*_, **__):
    raise AuthenticationFailed("the key is not known to this broker")


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("has_waited", [False, True])
def test_a_task_with_saved_steps_waits_while_its_key_is_refused(
    tq_app, app, effects, monkeypatch, has_waited, is_async
):
    """During a change of keys, one node may refuse the key with which the leader still delivers tasks."""

    def refuse_from_now_on():
        refusals.setattr(Client, "call", refuse_the_key)
        refusals.setattr(AsyncClient, "call", refuse_the_key)

    def ship():
        effects("shipped")
        if effects.count("shipped") == 1 and not has_waited:
            refuse_from_now_on()

    def order():
        ctx = current()
        ctx.step("charge", effects, "charged")
        ctx.sleep("pack", "1h" if has_waited else 0)
        ctx.step("ship", ship)

    async def async_order():
        ctx = current()
        await ctx.astep("charge", effects, "charged")
        await ctx.asleep("pack", "1h" if has_waited else 0)
        await ctx.astep("ship", ship)

    handle = app.task(name="order", max_retries=0)(async_order if is_async else order).send()
    with monkeypatch.context() as refusals:
        tq_app.drain()
        if has_waited:
            refuse_from_now_on()
        for _ in range(3):
            tq_app.advance("1h")
            tq_app.drain()

    tq_app.finish(handle)
    assert effects == ["charged", *["shipped"] * (1 if has_waited else 2)]


def test_a_task_that_has_saved_only_a_compensation_waits_while_its_key_is_refused(
    tq_app, app, effects, monkeypatch
):
    refund = app.task(name="refund")(lambda: effects("refunded"))

    def charge():
        effects("charged")
        if len(effects) == 1:
            refusals.setattr(Client, "call", refuse_the_key)

    @app.task(max_retries=0)
    def order():
        current().compensate("refund", refund.s())
        current().step("charge", charge)

    handle = order.send()
    with monkeypatch.context() as refusals:
        tq_app.drain()

    tq_app.finish(handle)
    assert effects == ["charged", "charged"]


def test_a_refused_key_at_the_first_save_uses_no_retry(tq_app, app, effects, monkeypatch):
    handle = app.task(name="charge", max_retries=0)(
        lambda: current().step("charge", effects, "charged")
    ).send()
    with monkeypatch.context() as refusals:
        refusals.setattr(tq_app.client, "call", refuse_the_key)
        tq_app.drain()

    tq_app.finish(handle)
    assert effects == ["charged", "charged"]


def test_a_parent_frees_its_slot_while_the_queue_is_full(tq_app, app, double, monkeypatch):
    def refuse(*_, **__):
        raise QueueFull

    handle = app.task(name="parent", max_retries=0)(lambda: current().call("child", double.s(2))).send()
    with monkeypatch.context() as patch:
        patch.setattr(tq_app.client, "submit_workflow", refuse)
        assert [sent.status for sent in tq_app.drain()] == ["scheduled"]

    assert tq_app.finish(handle) == 4


async def nothing():
    pass


@pytest.mark.parametrize(
    ("body", "message"),
    [
        (
            lambda ctx: ctx.step("big", bytes, limits.STEP_BYTES_MAX),
            "step 'big': .* limit is 10,485,760; give the App an object store",
        ),
        (lambda ctx: ctx.step("odd", object), r"step 'odd': cannot serialize the result \(object\)"),
        (lambda ctx: ctx.wait_for_signal("x" * 256), "255"),
        (lambda ctx: ctx.wait_for_signal("a\nb"), "no control characters"),
        (lambda ctx: ctx.step("", pytest.fail), "name"),
        (lambda ctx: ctx.sleep(5, "1h"), "the first argument is the step's name"),
        (lambda ctx: ctx.step("called", 5), "needs a function"),
        (lambda ctx: ctx.step("async", nothing), "astep"),
        (lambda ctx: ctx.sleep("long", "366d"), "sleep 'long': .* longer than a year"),
        (lambda ctx: ctx.call("child", len), "call 'child': the second argument"),
        (
            lambda ctx: ctx.wait_for_signal("go", "3d"),
            "TimeoutError: the signal 'go' did not arrive within 3d",
        ),
        (lambda ctx: ctx.wait_for_signal("go", 30), "did not arrive within 30 s"),
    ],
)
def test_an_error_that_a_retry_would_repeat_dead_letters_at_once(tq_app, app, body, message):
    handle = app.task(name="faulty")(lambda: body(current())).send()

    with pytest.raises(TaskFailed, match=message):
        tq_app.finish(handle)
    assert len(handle.info().attempts) == 1


def test_an_invalid_signal_is_refused(tq_app, double):
    handle = double.send(1)

    with pytest.raises(PayloadTooLarge, match="limit is 10,485,760; give the App an object store"):
        handle.signal("big", bytes(limits.STEP_BYTES_MAX))
    with pytest.raises(BadRequest, match="name"):
        handle.signal("")


def test_finish_says_what_the_task_waits_for(tq_app, app):
    waiting = app.task(name="waiting")(lambda: current().wait_for_signal("approved"))
    sleeping = app.task(name="sleeping")(lambda: current().sleep("nap", "2h"))

    with pytest.raises(AssertionError, match=r"no timer is set: .*approved"):
        tq_app.finish(waiting.send())
    with pytest.raises(AssertionError, match=r"within 1h: .*nap"):
        tq_app.finish(sleeping.send(), within="1h")


def test_a_direct_call_runs_steps_and_cannot_wait(app):
    @app.task
    async def plain():
        return current().step("a", abs, -1), await current().astep("b", asyncio.sleep, 0, 2)

    assert asyncio.run(plain()) == (1, 2)
    with pytest.raises(RuntimeError, match="called directly, so it cannot sleep"):
        app.task(name="nap")(lambda: current().sleep("nap", 1))()
