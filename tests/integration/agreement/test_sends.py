"""`ctx.send` and `ctx.send_signal` behave alike under `tq_app` and on a broker."""

import asyncio

import pytest

from tq import App, TaskFailed, current, group


def test_concurrent_branches_send_and_signal_once(world):
    mails = []
    mail = world.app.task(name="sends.mail")(lambda text: mails.append(text))

    @world.app.task(name="sends.collect", unique="one")
    def collect():
        return sorted(iter(lambda: current().wait_for_signal("item"), None))

    async def branch(number):
        await current().asend_signal(f"tell {number}", collect.s(), "item", number, start=True)
        await current().asleep(f"pause {number}", 0.02)
        return (await current().asend(f"mail {number}", group(mail.s(number)))).id

    @world.app.task(name="sends.order", replay="strict")
    async def order():
        sent_ids = await asyncio.gather(*map(branch, range(3)))
        collector = await current().asend("find", collect.s())
        await current().asend_signal("end", collector, "item")
        await current().asleep("pause", 0.02)
        return [collector.id, *sent_ids]

    items, *_ = [world.finish(world.app.handle(each)) for each in world.finish(order.send())]

    assert items == sorted(mails) == [0, 1, 2]


@pytest.mark.parametrize("world", ["real"], indirect=True)  # `tq_app` has one namespace
def test_a_task_or_a_handle_of_another_namespace_is_refused(world):
    other = App("tq://127.0.0.1:1/shop").task(name="other")(lambda: None).named(7)
    send = world.app.task(name="sends.send")(lambda: current().send("once", other.s()))
    tell = world.app.task(name="sends.tell")(lambda: current().send_signal("once", other.handle(), "go"))

    for task in (send, tell):
        with pytest.raises(TaskFailed, match=r"step 'once': .*namespace 'shop'"):
            world.finish(task.send())
