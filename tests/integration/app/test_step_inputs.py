"""A replay restores what a step changed in its inputs, and compares what the step got."""

import asyncio
import io
import threading
from collections import Counter, deque
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import copy_context
from dataclasses import dataclass, field, make_dataclass
from functools import partial
from uuid import UUID, uuid4

import pytest
from pydantic import BaseModel

from tq import App, Encryption, current
from tq.app.steps.deploys.fingerprinting import Fingerprinter
from tq.app.steps.inputs.changes import CONTAINERS_MAX, ITEMS_MAX
from tq.app.steps.saved import digests
from tq.app.steps.saved.fingerprints import StepFingerprint
from tq.messages import ListSteps


@dataclass
class Order:
    price: int = 100
    lines: list = field(default_factory=list)

    def discount(self):
        self.price -= 10


@dataclass
class Draft:
    id: UUID = field(default_factory=uuid4)


@dataclass(frozen=True)
class User:
    name: str


class Cart(BaseModel):
    total: int = 0

    def add(self):
        self.total += 5


@dataclass
class Gateway:
    lock: object = field(default_factory=threading.Lock)
    session: UUID = field(default_factory=uuid4)
    is_connected: bool = False

    def charge(self):
        self.is_connected = True


@dataclass
class Meter:
    calls: list = field(default_factory=list)

    def count(self):
        self.calls.append(1)


METER, ADA, BOB = Meter(), User("ada"), User("bob")


def replayed(deploys, code):
    """Return what the code returns in the run after a wait."""
    handle = deploys.start(lambda ctx: [code(ctx), ctx.wait_for_signal("go")][0])
    deploys.wake()
    assert not deploys.cause
    return handle.result()


def apply(change, value):
    change(value)


def raise_each(rows):
    for row in rows:
        row["n"] += 1


def rows(length):
    return lambda: [{"n": n, "tags": [[]]} for n in range(length)]


CHANGES = {
    "dict": (lambda: {"a": 1, "b": 2}, lambda it: (it.update(c=(3,)), it.pop("a"))),
    "order of keys": (lambda: {"a": 1, "b": 2}, lambda it: it.update(a=it.pop("a"))),
    "list": (lambda: [3, 1, 2], list.sort),
    "middle": (lambda: [1, 2, 3], lambda it: it.pop(1)),
    "set": (lambda: {1, 2}, lambda it: (it.add(3), it.remove(1))),
    "record": (Order, Order.discount),
    "new record": (Order, lambda it: it.lines.append(User("ada"))),
    "model": (Cart, Cart.add),
    "in a tuple": (lambda: (1, {"x": Order()}), lambda it: it[1]["x"].lines.append(2)),
    "deque": (lambda: deque([1, 2], 2), lambda it: it.append(3)),
    "counter": (Counter, lambda it: it.update("aab")),
    "many rows": (rows(CONTAINERS_MAX + 1), raise_each),
    "deep rows": (rows(CONTAINERS_MAX - 1), lambda it: [row["tags"][0].append(1) for row in it]),
    "long rows": (rows(ITEMS_MAX + 1), raise_each),
    "long list": (lambda: [*range(ITEMS_MAX + 1)], lambda it: it.extend("ab")),
    "long dict": (lambda: dict.fromkeys(range(ITEMS_MAX + 1)), lambda it: it.update(a=1, b=2)),
}


@pytest.mark.parametrize("name", CHANGES)
def test_a_replay_restores_a_change(deploys, name):
    make, change = CHANGES[name]

    def code(ctx):
        ctx.step("change", apply, change, value := make())
        ctx.step("use", id, value)
        return repr(value)

    change(expected := make())
    assert replayed(deploys, code) == repr(expected)


@pytest.mark.parametrize(
    "function_of",
    [
        lambda order: lambda: order.discount(),
        lambda order: lambda given=order: given.discount(),
        lambda order: partial(Order.discount, order),
        lambda order: order.discount,
        lambda order: partial(apply, lambda _: order.discount(), None),
    ],
    ids=["closure", "default", "partial", "method", "inner closure"],
)
def test_a_replay_restores_a_captured_record(deploys, function_of):
    def code(ctx):
        ctx.step("discount", function_of(order := Order()))
        return order.price

    assert replayed(deploys, code) == 90


def test_a_replay_restores_a_variable_and_keeps_aliases(deploys):
    def code(ctx):
        total, first, orders = 0, Order(), [Order(1)]

        def add():
            nonlocal total
            total += 1
            orders.insert(0, first)

        ctx.step("outer", lambda: [ctx.step("add", add), ctx.step("add", add)])
        return total, len(orders), orders[0] is first

    assert replayed(deploys, code) == [2, 3, True]


def test_a_step_may_return_what_it_has_changed(deploys):
    def enrich(order: Order) -> Order:
        order.discount()
        return order

    assert replayed(deploys, lambda ctx: ctx.step("enrich", enrich, Order()).price) == 90


def test_a_handled_failure_keeps_its_change(deploys):
    def code(ctx):
        order = Order()
        with suppress(ZeroDivisionError):
            ctx.step("try", lambda: [order.discount(), 1 / 0])
        return order.price

    assert replayed(deploys, code) == 90


def test_concurrent_and_cancelled_steps_keep_each_change_once(deploys):
    async def code(ctx):
        done, has_begun = [], asyncio.Event()

        async def work(number):
            await asyncio.sleep(0)
            done.append(number)

        async def branch(number):
            await ctx.astep(f"work {number}", work, number)
            done.append(f"after {number}")

        async def hang():
            done.append("hung")
            has_begun.set()
            await asyncio.Event().wait()

        await asyncio.gather(*map(branch, range(3)))
        loser = asyncio.create_task(ctx.astep("hang", hang))
        await ctx.astep("win", has_begun.wait)
        loser.cancel()
        await asyncio.wait([loser])
        saved = await ctx.astep("copy", list, done)
        await ctx.await_signal("go")
        return len(done), done == saved

    handle = deploys.start(code)
    deploys.wake()

    assert (deploys.cause, handle.result()) == ("", [7, True])


def test_the_steps_of_threads_keep_their_changes_in_any_order(deploys):
    orders = iter([(0, 1, 2), (2, 0, 1), (1, 2, 0)])

    def code(ctx):
        state = {"done": [], "count": 0}

        def work(number):
            state["done"].append(number)
            state["count"] += 1

        with ThreadPoolExecutor(1) as pool:
            for number in next(orders):
                pool.submit(copy_context().run, ctx.step, f"work {number}", work, number)
        return state

    assert replayed(deploys, code) == {"done": [0, 1, 2], "count": 3}


def test_a_change_that_cannot_be_saved_parks_only_a_replay(deploys):
    def version(declaration):
        def code(ctx):
            eval(declaration)  # noqa: S307
            ctx.step("open", lambda files: files.append(object()), [])
            ctx.wait_for_signal("go")

        return code

    handle = deploys.start(version("None"))
    assert not deploys.cause
    deploys.wake()
    assert "step 'open' has changed 'files', and that change cannot be saved" in deploys.cause
    assert "return the value" in deploys.cause
    deploys.serve(version(deploys.cause.partition("write ")[2].partition(" before it")[0]))

    assert handle.status() == "completed"


def test_clients_and_lasting_objects_keep_their_own_state(deploys):
    calls = []
    METER.calls.clear()

    def code(ctx):
        gateway = Gateway()
        ctx.step("charge", gateway.charge)
        ctx.step("pass", id, [gateway, threading.Lock()])
        ctx.step("spy", lambda: calls.append(1))
        ctx.step("count", METER.count)
        ctx.step("count again", lambda meter: meter.count(), METER)
        return gateway.is_connected

    assert (replayed(deploys, code), calls, METER.calls) == (False, [1], [1, 1])


def test_changes_and_digests_are_encrypted(tq_app):
    def saved_by(keys):
        @App("nowhere.invalid:1", encryption=keys).task(name="order")
        def order():
            ctx, card = current(), {"holder": "ada"}
            ctx.step("fill", lambda: card.update(number="4111-secret"))
            ctx.wait_for_signal("go")
            return card["number"]

        handle = order.send()
        tq_app.drain()
        step = tq_app.client.call(ListSteps(UUID(handle.id).bytes, 0, for_replay=True)).steps[0]
        handle.signal("go")
        assert tq_app.finish(handle) == "4111-secret"
        return step.value, StepFingerprint.unpack(step.signature).inputs[0]

    (value, digest), (_, other) = (saved_by(Encryption({"k": bytes([n]) * 32})) for n in (1, 2))

    assert b"secret" not in value
    assert digest[2] != other[2] and digest[3] != other[3]


# Comparing


def mail(user):
    return None


@pytest.mark.parametrize(
    "use",
    [
        lambda ctx, task, user: ctx.step("mail", mail, user),
        lambda ctx, task, user: ctx.step("mail", lambda: mail(user)),
        lambda ctx, task, user: ctx.step("mail", partial(mail, user)),
        lambda ctx, task, user: ctx.step("mail", mail, {user.name}),
        lambda ctx, task, user: ctx.send("mail", task.s(user)),
        lambda ctx, task, user: ctx.call("mail", task.s(user)),
        lambda ctx, task, user: ctx.compensate("mail", task.si(user)),
        lambda ctx, task, user: ctx.call("mail", task.s(None), compensate=task.si(user.name)),
    ],
    ids=["record", "closure", "partial", "set", "send", "call", "compensation", "compensate="],
)
@pytest.mark.parametrize("users", [(User("ada"), User("bob")), (ADA, BOB)], ids=["data", "named"])
def test_unchanged_code_with_another_value_is_parked(deploys, use, users):
    task, pending = deploys.children.task(name="mail")(mail), iter(users)

    deploys.start(lambda ctx: [use(ctx, task, next(pending)), ctx.wait_for_signal("go")])
    deploys.wake()

    assert "'mail' was saved for other arguments ('user' differs)" in deploys.cause


def test_a_set_may_have_another_order(deploys):
    task, orders = deploys.children.task(name="mail")(mail), iter([(0, 8), (8, 0), (0, 8)])

    def code(ctx):
        members = set(next(orders))
        ctx.step("step", mail, members)
        ctx.send("send", task.s(members))
        ctx.compensate("undo", task.si(members))

    replayed(deploys, code)


def test_a_deploy_may_add_a_field_and_change_a_captured_value(deploys):
    def version(subject, *fields):
        record = make_dataclass("Mail", [("to", str), *fields])

        def code(ctx):
            text = subject
            ctx.step("mail", mail, record("ada"))
            ctx.step("subject", lambda: text)
            for _ in range(3):
                ctx.wait_for_signal("go")

        return code

    handle = deploys.start(version("Helo"))
    deploys.serve(version("Hello", ("key", UUID, field(default_factory=uuid4))))
    for _ in range(3):
        deploys.wake()

    assert handle.status() == "completed"


def test_a_deploy_that_only_receives_a_signal_is_no_unchanged_code(tq_app, deploys, effects):
    def version(subject):
        def code(ctx):
            text = subject
            ctx.step("subject", lambda: text)
            ctx.wait_for_signal("go")
            ctx.step("send", effects.failing, "send")

        return code

    handle = deploys.start(version("Helo"))
    deploys.serve(version("Hello"))
    deploys.wake()

    tq_app.finish(handle)
    assert effects == ["send", "send"]


def test_a_step_that_0_10_0_saved_is_compared_as_a_whole(deploys, monkeypatch):
    def saved_as_before(_self, op, fingerprint):
        complete(_self, op, fingerprint)
        if fingerprint.inputs:
            fingerprint.inputs, fingerprint.arguments = (), digests.of_arguments(("ada",), {}, None)

    def version(*args, **kwargs):
        return lambda ctx: [ctx.step("mail", mail, *args, **kwargs), ctx.wait_for_signal("go")]

    complete = Fingerprinter.complete
    with monkeypatch.context() as patch:
        patch.setattr(Fingerprinter, "complete", saved_as_before)
        handle = deploys.start(version("ada"))
    deploys.serve(version("bob"))
    deploys.wake()
    assert "('user' differs)" in deploys.cause
    deploys.serve(version(user="ada"))

    assert handle.status() == "completed"


@pytest.mark.parametrize("row", [dict, lambda price: Order(price)], ids=["dicts", "records"])
def test_a_change_in_the_middle_of_many_rows_is_restored(tq_app, deploys, row):
    def pay(rows, at):
        (rows[at] if row is dict else vars(rows[at]))["price"] = 0

    def code(ctx):
        rows = [row(price=1) for _ in range(CONTAINERS_MAX + 1)]
        for at in range(20, 23):
            ctx.step(f"pay {at}", pay, rows, at)
            ctx.step(f"count {at}", len, rows)
        ctx.sleep("replay", 1)
        return [at for at, each in enumerate(rows) if each == row(price=0)]

    handle = deploys.start(code)

    assert tq_app.finish(handle) == [20, 21, 22]
    assert all(each.value_bytes < 10 for each in tq_app.client.list_steps(handle.id) if "count" in each.name)


def test_an_object_that_a_step_stores_twice_stays_one(tq_app, deploys):
    def add(lines, by_sku):
        by_sku["a"] = line = {"cents": 100}
        lines.append(line)

    def code(ctx):
        lines, by_sku = [], {}
        ctx.step("add", add, lines, by_sku)
        by_sku["a"]["cents"] = 90
        ctx.sleep("replay", 1)
        return lines

    assert tq_app.finish(deploys.start(code)) == [{"cents": 90}]


def test_a_record_that_connects_on_first_use_is_a_client(tq_app, deploys):
    @dataclass
    class Database:
        connection: object = None

        def query(self):
            self.connection = self.connection or io.StringIO()

    def code(ctx):
        database = Database()
        for name in ("a", "b", "c"):
            ctx.step(name, database.query)
            ctx.step(f"{name} again", database.query)
            ctx.sleep(f"after {name}", 1)
        return "done"

    assert tq_app.finish(deploys.start(code)) == "done"


LONG = range(ITEMS_MAX + 1)
LONG_COLLECTIONS = {
    "numbers": (lambda: list(LONG), lambda each, at: each.__setitem__(at, -1)),
    "rows": (lambda: [{"price": 1} for _ in LONG], lambda each, at: each[at].update(price=0)),
    "records": (lambda: [Order(1) for _ in LONG], lambda each, at: setattr(each[at], "price", 0)),
    "a dict": (lambda: dict.fromkeys(map(str, LONG), 1), lambda each, at: each.update({str(at): 0})),
    "a set": (lambda: set(LONG), lambda each, at: each.symmetric_difference_update({at, -at})),
}


@pytest.mark.parametrize(("build", "change"), LONG_COLLECTIONS.values(), ids=LONG_COLLECTIONS)
def test_changes_in_the_middle_of_a_long_collection_are_restored(tq_app, deploys, build, change):
    expected = build()
    for at in range(20, 23):
        change(expected, at)

    def code(ctx):
        order = {"items": build()}
        for at in range(20, 23):
            ctx.step("count", len, order)
            ctx.step("change", lambda order, at: change(order["items"], at), order, at)
        ctx.sleep("replay", 1)
        return order["items"] == expected

    handle = deploys.start(code)

    assert tq_app.finish(handle) is True
    assert all(each.value_bytes < 10 for each in tq_app.client.list_steps(handle.id) if "count" in each.name)


@pytest.mark.parametrize(("build", "change"), LONG_COLLECTIONS.values(), ids=LONG_COLLECTIONS)
def test_only_a_late_turn_of_a_loop_changes_a_long_collection(tq_app, deploys, build, change):
    expected = build()
    change(expected, 22)

    def visit(items, at):
        if at == 22:
            change(items, at)

    def code(ctx):
        items = build()
        for at in range(20, 24):
            ctx.step("visit", visit, items, at)
        ctx.sleep("replay", 1)
        return items == expected

    assert tq_app.finish(deploys.start(code)) is True


def test_a_step_that_appends_to_a_long_list_saves_only_the_new_items(tq_app, deploys):
    def code(ctx):
        numbers = list(LONG)
        for number in (-1, -2):
            ctx.step("add", list.append, numbers, number)
        ctx.sleep("replay", 1)
        return numbers[-3:]

    handle = deploys.start(code)

    assert tq_app.finish(handle) == [ITEMS_MAX, -1, -2]
    assert all(each.value_bytes < 100 for each in tq_app.client.list_steps(handle.id))
