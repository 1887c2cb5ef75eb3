"""Published values and named tasks behave alike under `tq_app` and on a broker."""

from dataclasses import dataclass

import pytest

from tests.support.waiting import DEADLINE_S
from tq import BadRequest, InvalidStatus, NoReply, TaskNotFound, current


@dataclass
class Invoice:
    total: int


def test_an_order_is_found_by_its_number_and_read_in_every_status(world):
    @world.app.task(name="published.order")
    def order(number):
        ctx = current()
        ctx.publish("stage", "unpaid")
        ctx.publish("invoice", Invoice(ctx.step("invoice", abs, number)))
        ctx.publish("coupon", None)
        ctx.wait_for_signal("paid")
        ctx.publish("stage", "shipped")
        return number

    handle = order.named("7").handle()
    with pytest.raises(TaskNotFound):
        handle.read("stage", DEADLINE_S, default="queued")
    assert order.named(7).send(7) == handle
    world.until(lambda: handle.status() == "blocked")

    assert handle.read("stage") == "unpaid"
    assert handle.read("invoice", type=Invoice) == Invoice(7)
    assert handle.read("coupon", default="other") is None
    assert handle.read("parcel", default=None) is None
    with pytest.raises(TimeoutError, match="is blocked and has not published 'parcel'"):
        handle.read("parcel", "10ms")
    with pytest.raises(BadRequest, match="does not fit the type int"):
        handle.read("stage", type=int)

    handle.signal("paid")
    with pytest.raises(NoReply, match="ended as completed"):
        handle.read("parcel", None)
    assert handle.read("stage") == "shipped"
    assert world.finish(order.named(7).send(8)) == 7
    with pytest.raises(InvalidStatus):
        handle.signal("paid")


def test_a_read_after_an_answer_has_the_value_and_a_wait_publishes_no_finally_block(world):
    @world.app.task(name="published.counter")
    async def counter(total):
        ctx = current()
        try:
            for _ in range(2):
                message = await ctx.areceive("next", ["add"])
                total += message.value
                ctx.publish("total", total)
                await message.areply()
            await ctx.acontinue_as_new(total)
        finally:
            ctx.publish("total", "closed")

    handle = counter.send(0)
    for total in (1, 2, 3):
        world.until(lambda: handle.status() == "blocked")
        handle.ask("add", 1, DEADLINE_S)
        assert handle.read("total") == total
    world.until(lambda: handle.status() == "blocked")
    assert handle.read("total") == 3


@pytest.mark.parametrize("has_signal", [False, True])
def test_a_value_is_stored_while_the_task_works_on(world, has_signal):
    @world.app.task(name=f"published.busy.{has_signal}")
    async def busy():
        current().publish("stage", "working")
        return await world.app.handle(current().task_id).aread("stage", DEADLINE_S)

    handle = busy.send()
    if has_signal:
        handle.signal("unread")
    assert world.finish(handle) == "working"
