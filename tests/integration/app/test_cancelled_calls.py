"""Cancelling a call cancels its child. `tests/model` has the races with running children."""

import asyncio
from contextlib import suppress

import pytest

from tq import Retry, RetryLater, current


@pytest.fixture
def shop(app, effects):
    class Shop:
        @staticmethod
        @app.task(name="charge")
        def charge(delay=0):
            current().sleep("authorize", delay)
            return current().step("pay", lambda: effects(("charge", current().idempotency_key)))[1]

        @staticmethod
        @app.task(name="refund")
        def refund(key):
            effects(("refund", key))

        @staticmethod
        def kinds():
            return [kind for kind, _ in effects]

    return Shop


async def cancel(branch):
    branch.cancel()
    with suppress(asyncio.CancelledError):
        await branch


@pytest.mark.parametrize("then", ["return", "step", "wait", "continue", "inside a step"])
@pytest.mark.parametrize("is_awaited", [False, True])
def test_a_cancelled_branch_does_not_charge(tq_app, app, shop, warnings, then, is_awaited):
    async def checkout():
        pay = asyncio.create_task(current().acall("charge", shop.charge.s(60)))
        await current().await_signal("cancel")
        await cancel(pay) if is_awaited else pay.cancel()

    @app.task
    async def order(is_over=False):
        ctx = current()
        if not is_over:
            await (ctx.astep("checkout", checkout) if then == "inside a step" else checkout())
        if then == "step":
            return await ctx.astep("look", lambda: tq_app.tasks(shop.charge)[0].status)
        if then == "continue" and not is_over:
            await ctx.acontinue_as_new(True)
        if then != "return":
            await ctx.asleep("later", "1h")
        return "cancelled"

    handle = order.send()
    tq_app.drain()
    handle.signal("cancel")

    assert tq_app.finish(handle) == "cancelled"
    tq_app.run_for("1h")
    assert (shop.kinds(), warnings()) == ([], [])


@pytest.mark.parametrize("has_compensation", [False, True])
def test_a_child_that_completed_first_is_refunded_or_else_received(
    tq_app, app, shop, effects, has_compensation
):
    @app.task
    async def order():
        ctx = current()
        flow = shop.charge.options(queue="payments").s()
        pay = asyncio.create_task(
            ctx.acall("charge", flow, compensate=shop.refund.s() if has_compensation else None)
        )
        await ctx.await_signal("cancel")
        await cancel(pay)
        await ctx.asleep("later", "1h")
        return None if pay.cancelled() else pay.result()

    tq_app.client.pause_queue("payments")
    handle = order.send()
    tq_app.drain()
    tq_app.client.pause_queue("default")
    handle.signal("cancel")
    tq_app.advance(1)
    tq_app.client.resume_queue("payments")
    tq_app.drain()
    tq_app.client.resume_queue("default")
    tq_app.drain()

    key = effects[0][1]
    assert effects == [("charge", key), *[("refund", key)] * has_compensation]
    assert tq_app.finish(handle) == (None if has_compensation else key)
    assert len(effects) == 1 + has_compensation


@pytest.mark.parametrize("has_branch", [False, True])
def test_a_new_round_refunds_no_call_whose_result_was_received(tq_app, app, shop, has_branch):
    @app.task
    async def order(is_over=False):
        if not is_over:
            call = current().acall("charge", shop.charge.s(60), compensate=shop.refund.s())
            await (asyncio.gather(call, current().asleep("later", 90)) if has_branch else call)
            await current().acontinue_as_new(True)

    tq_app.finish(order.send())
    tq_app.run_for("1h")

    assert shop.kinds() == ["charge"]


def test_a_shielded_call_runs_on(tq_app, app, shop):
    @app.task
    async def order():
        ctx = current()
        call = asyncio.create_task(ctx.acall("charge", shop.charge.s(60)))
        watcher = asyncio.shield(call)
        await ctx.asleep("patience", 1)
        await cancel(watcher)
        await ctx.astep("tell", list)
        return await call

    assert tq_app.finish(order.send())
    assert shop.kinds() == ["charge"]


@pytest.mark.parametrize("has_handler", [False, True])
def test_the_retry_of_a_failed_task_group_gets_the_same_child(tq_app, app, shop, effects, has_handler):
    failures = [ConnectionError()]

    def reserve():
        if failures:
            raise failures.pop()

    @app.task(retry=Retry("fixed", base=1))
    async def order():
        ctx = current()
        try:
            async with asyncio.TaskGroup() as group:
                pay = group.create_task(ctx.acall("charge", shop.charge.s(60), compensate=shop.refund.s()))
                group.create_task(ctx.astep("reserve", reserve))
        except* ConnectionError:
            if has_handler:
                await ctx.astep("alert", list)
            raise
        return pay.result()

    handle = order.send()
    tq_app.drain()
    assert tq_app.tasks(shop.charge)[0].status == ("cancelled" if has_handler else "scheduled")

    assert tq_app.finish(handle) == effects[0][1]
    assert (shop.kinds(), len(tq_app.tasks(shop.charge))) == (["charge"], 1)


def test_a_retry_charges_anew_after_the_refund_and_with_another_key(tq_app, app, shop, effects):
    failures = [ConnectionError(), ConnectionError()]

    async def reserve():
        if len(failures) == 2:  # the child completes meanwhile
            (child,) = tq_app.tasks(shop.charge)
            tq_app.client.run_now(child.task_id)
            await app.handle(child.task_id).aresult()
        if failures:
            raise failures.pop()

    slow_refund = shop.refund.options(delay="1h").s()

    @app.task(retry=Retry("fixed", base=1))
    async def order():
        ctx = current()
        await ctx.astep("begin", list)
        try:
            async with asyncio.TaskGroup() as group:
                pay = group.create_task(ctx.acall("charge", shop.charge.s(5), compensate=slow_refund))
                await ctx.await_signal("reserve")
                await ctx.astep("reserve", reserve)
        except* ConnectionError as errors:
            await ctx.astep("alert", list)
            raise RetryLater from errors
        await ctx.asleep("replay", 1)
        return pay.result()

    handle = order.send()
    tq_app.drain()
    handle.signal("reserve")

    key = tq_app.finish(handle)
    assert shop.kinds() == ["charge", "refund", "charge"]
    assert [each == key for _, each in effects] == [False, False, True]


def test_a_return_right_after_the_cancel_refunds_a_child_that_has_just_completed(tq_app, app, shop):
    @app.task
    async def order():
        ctx = current()
        pay = asyncio.create_task(ctx.acall("charge", shop.charge.s(60), compensate=shop.refund.s()))
        await ctx.await_signal("cancel")
        await cancel(pay)
        (child,) = tq_app.tasks(shop.charge)
        tq_app.client.run_now(child.task_id)
        await app.handle(child.task_id).aresult()

    handle = order.send()
    tq_app.drain()
    handle.signal("cancel")
    tq_app.finish(handle)
    tq_app.drain()

    assert shop.kinds() == ["charge", "refund"]


def test_a_replay_waits_for_the_timer_that_cancelled_the_call(tq_app, app, shop):
    @app.task
    async def order():
        ctx = current()
        pay = asyncio.create_task(ctx.acall("charge", shop.charge.s(60)))
        with ctx.keep_running():
            await asyncio.sleep(0.1)
            await cancel(pay)
        await ctx.astep("tell", list)
        await ctx.asleep("later", 1)
        await ctx.asleep("later", "1h")

    tq_app.finish(order.send())

    assert shop.kinds() == []


def test_a_deploy_that_no_longer_cancels_is_parked_before_it_charges(tq_app, deploys, effects):
    charge = deploys.children.task(name="charge")(lambda: (current().sleep("wait", 60), effects("charge")))

    def code(cancels):
        async def order(ctx):
            pay = asyncio.create_task(ctx.acall("charge", charge.s()))
            await ctx.asleep("patience", 1)
            await (cancel(pay) if cancels else pay)
            await ctx.astep("tell", list)
            await ctx.asleep("later", "1h")

        return order

    handle = deploys.start(code(True))
    tq_app.run_for("1m")
    deploys.serve(code(False))
    tq_app.run_for("2h")

    assert (handle.info().is_parked, effects) == (True, [])
