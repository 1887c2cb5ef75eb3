"""`ctx.idempotency_key` is the same in every attempt of a step, and differs everywhere else."""

import asyncio
from functools import partial
from uuid import UUID

import pytest

from tq import App, Fatal, TaskFailed, chain, current, group
from tq.app.idempotency import derive_key


def read():
    return current().idempotency_key


def key_of(handle, step="", occurrence=1, restarts=0):
    return derive_key("shop", "bill", handle.id, restarts, occurrence if step else 0, step)


@pytest.fixture
def task(tq_app):
    return App("tq://127.0.0.1:1/shop").task(name="bill")


def test_a_task_keeps_its_key_until_it_continues_as_new(tq_app, task):
    keys = []

    @task
    def bill():
        keys.append(read())
        if len(keys) == 1:
            raise ConnectionError
        if not current().restarts:
            current().continue_as_new()

    tq_app.finish(handle := bill.send())

    assert keys == [key_of(handle), key_of(handle), key_of(handle, restarts=1)]


def test_a_key_can_be_given_as_the_id_of_a_sent_task_or_a_compensation(tq_app):
    app, ran = App("tq://127.0.0.1:1/shop"), []
    record = app.task(name="record")(lambda: ran.append(current().task_id))

    def send():
        record.options(task_id=read()).send()
        if current().attempt == 1:
            raise ConnectionError

    @app.task(name="bill")
    def bill():
        ctx = current()
        ctx.step("notify", send)
        ctx.compensate("refund", record.options(task_id=ctx.step("id", read)).si())
        raise Fatal("sold out")

    with pytest.raises(TaskFailed, match="sold out"):
        tq_app.finish(handle := bill.send())
    tq_app.drain()

    assert ran == [key_of(handle, "notify"), key_of(handle, "id")]


def test_each_turn_inner_step_and_branch_has_its_own_key(tq_app, task):
    async def pay():
        return [await current().astep("auth", read), await asyncio.to_thread(read)]

    @task
    async def bill():
        return await asyncio.gather(current().astep("pay", pay), current().astep("pay", pay))

    assert tq_app.finish(handle := bill.send()) == [
        [key_of(handle, "pay/auth"), key_of(handle, "pay")],
        [key_of(handle, "pay#2/auth"), key_of(handle, "pay", 2)],
    ]


@pytest.mark.parametrize(("options", "restarts"), [({"from_step": "charge"}, 0), ({"restart": True}, 1)])
def test_a_manual_retry_changes_the_key_only_if_it_restarts(tq_app, task, options, restarts):
    keys = []

    @task
    def bill():
        keys.append(current().step("charge", read))
        raise Fatal

    handle = bill.send()
    tq_app.drain()
    handle.retry(**options)
    tq_app.drain()

    assert keys == [key_of(handle, "charge"), key_of(handle, "charge", restarts=restarts)]


def test_a_renamed_step_has_the_key_of_its_oldest_name(tq_app, task):
    @task
    def bill():
        ctx = current()
        ctx.renamed("a", to="b")
        ctx.renamed("b", to="c")
        return [ctx.step("c", read), ctx.step("c", ctx.step, "inner", read), ctx.step("a", read)]

    keys = tq_app.finish(handle := bill.send())

    assert keys == [key_of(handle, "a"), key_of(handle, "a#2/inner"), key_of(handle, "a", 3)]


@pytest.mark.parametrize(
    "misuse",
    [
        lambda ctx: (ctx.step("first", int), read()),
        lambda ctx: (ctx.sleep("first", 0), read()),
        lambda ctx: ctx.step("charge", str, read()),
        lambda ctx: ctx.step("charge", dict, headers={"Idempotency-Key": read()}),
        lambda ctx: ctx.step("charge", partial(str, read())),
        lambda ctx: ctx.astep("charge", dict, key=read()),
    ],
)
def test_a_key_from_outside_the_step_is_fatal(tq_app, task, misuse):
    with pytest.raises(TaskFailed, match=r"Fatal.*read it inside"):
        tq_app.finish(task(lambda: misuse(current())).send())


def test_a_batch_has_no_key(tq_app):
    @App().batch(size=2, wait="1s")
    def save(items: list[int]) -> None:
        read()

    with pytest.raises(TaskFailed, match="batch handler"):
        tq_app.finish(save.send(1))


def test_a_direct_call_has_its_callers_key_or_a_random_one(tq_app, task):
    inner = App().task(name="inner")(lambda: [read(), read()])

    assert [UUID(key).version for key in set(inner())] == [4, 4]
    assert tq_app.finish(handle := task(lambda: inner()).send()) == [key_of(handle)] * 2


@pytest.fixture
def order():
    """An order that fails after children and compensations of every shape, and the keys that those get."""
    app, keys = App("tq://127.0.0.1:1/shop"), []
    note = app.task(name="note")(lambda what: keys.append((what, read())))

    @app.task(name="order")
    def order():
        ctx = current()
        for turn in range(2):
            ctx.call("bill", note.si(f"bill {turn}"), compensate=note.si(f"refund {turn}"))
        ctx.compensate("bill", note.si("release"))
        ctx.call("ship", chain(note.si("pack"), group(note.si("label"), note.si("post"))))
        raise Fatal("sold out")

    return order, keys


def test_children_and_compensations_keep_their_keys_if_the_broker_has_lost_them(tq_app, order):
    task, keys = order
    runs = []
    for _ in range(2):
        task.options(task_id="5d0a1c52-7b53-4f0e-9d55-0c3c1b0a8f11").send()
        tq_app.drain()
        runs.append(dict(keys))
        keys.clear()
        tq_app.client.purge("dead_letter")
        tq_app.drain()

    assert runs[0] == runs[1] and len(set(runs[0].values())) == 8


def test_children_and_compensations_get_new_keys_in_a_restart_and_in_another_task(tq_app, order):
    task, keys = order
    handle = task.send()
    task.send()
    tq_app.drain()
    handle.retry(restart=True)
    tq_app.drain()

    assert len({key for _, key in keys}) == 3 * 8


def test_a_child_keeps_its_key_in_a_retry_from_its_call(tq_app):
    app, keys = App("tq://127.0.0.1:1/shop"), []
    bill = app.task(name="bill")(lambda: keys.append(read()))

    @app.task(name="order")
    def order():
        current().call("bill", bill.s())
        raise Fatal

    handle = order.send()
    tq_app.drain()
    handle.retry(from_step="bill")
    tq_app.drain()

    assert len(keys) == 2 and keys[0] == keys[1]
