"""A replay restores what a step changed in its inputs."""

import asyncio
import io
import logging
import re
import threading
from collections import Counter, deque
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import copy_context
from dataclasses import dataclass, field
from functools import partial
from types import SimpleNamespace
from uuid import UUID, uuid4

import numpy as np
import pytest
from pydantic import BaseModel

from tq import App, Encryption, current
from tq.app.steps.inputs.snapshots import SMALL_ITEMS_MAX, Copy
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


METER = Meter()
CACHE = {}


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
    "many rows": (rows(SMALL_ITEMS_MAX + 1), raise_each),
    "deep rows": (rows(SMALL_ITEMS_MAX - 1), lambda it: [row["tags"][0].append(1) for row in it]),
    "long rows": (rows(SMALL_ITEMS_MAX + 1), raise_each),
    "long list": (lambda: [*range(SMALL_ITEMS_MAX + 1)], lambda it: it.extend("ab")),
    "long dict": (lambda: dict.fromkeys(range(SMALL_ITEMS_MAX + 1)), lambda it: it.update(a=1, b=2)),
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
    assert "cannot serialize a new value (object)" in deploys.cause
    assert "return the value" in deploys.cause
    deploys.serve(version(deploys.cause.partition("write ")[2].partition(" before it")[0]))

    assert handle.status() == "completed"


def test_lasting_objects_keep_their_own_state_and_a_record_with_a_lock_gets_its_own_back(deploys):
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

    assert (replayed(deploys, code), calls, METER.calls) == (True, [1], [1, 1])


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


@dataclass
class LoggedOrder(Order):
    log: object = logging.getLogger("orders")
    pattern: object = re.compile("x")


@dataclass(slots=True)
class SlottedOrder:
    price: int = 100


class PlainOrder:
    def __init__(self):
        self.price = 100
        self.customer = PlainCustomer()


class PlainCustomer:
    __slots__ = ("name",)


class Client:
    def __init__(self):
        self._token = None
        self.calls = 0

    def call(self):
        self._token = "token-secret"
        self.calls += 1


def discount(order):
    order.price -= 10


@pytest.mark.parametrize("make", [LoggedOrder, SlottedOrder, PlainOrder])
@pytest.mark.parametrize("is_captured", [False, True])
def test_the_public_values_of_any_record_are_restored(deploys, make, is_captured):
    def code(ctx):
        order = make()
        for _ in range(2):
            ctx.step("discount", *((lambda: discount(order),) if is_captured else (discount, order)))
        return order.price

    assert replayed(deploys, code) == 80


def test_a_client_is_left_alone(deploys):
    def code(ctx):
        client = Client()
        for _ in range(2):
            ctx.step("call", client.call)
            ctx.step("pass", Client.call, client)
        return client.calls

    assert replayed(deploys, code) == 0


def test_a_private_attribute_is_never_saved_and_no_reader_gets_a_change(tq_app, deploys):
    @dataclass
    class Api:
        calls: int = 0
        _token: str = ""
        _cache: dict = field(default_factory=dict)

        def log_in(self, headers):
            self._token = self._cache["token"] = "private-secret"
            headers["Authorization"] = "header-secret"
            self.calls += 1
            return "ok"

    def code(ctx):
        ctx.step("log in", (api := Api()).log_in, headers := {})
        ctx.wait_for_signal("go")
        return api.calls, headers

    handle = deploys.start(code)
    shown, saved = (
        tq_app.client.call(ListSteps(UUID(handle.id).bytes, 0, for_replay=each)).steps[0].value
        for each in (False, True)
    )
    deploys.wake()

    assert shown == b"\xa2ok"
    assert b"header-secret" in saved and b"private-secret" not in saved
    assert handle.result() == [1, {"Authorization": "header-secret"}]


class Frame:
    """Has what tq reads of a data frame of pandas or polars."""

    def __init__(self):
        self._columns = {"name": np.array(["a", None], dtype=object)}
        self.reads = 0

    columns = property(lambda self: list(self._columns))
    __array__ = to_numpy = None

    def __getitem__(self, name):
        self.reads += 1
        return SimpleNamespace(to_numpy=lambda: self._columns[name].copy())

    def __setitem__(self, name, values):
        self._columns[name] = values

    def fill(self):
        self._columns["name"][1] = "b"


class Report:
    def __init__(self):
        self.frame = Frame()


DATA = {
    "in a plain object": (Report, lambda it: it.frame.fill(), lambda it: len(it.frame["name"].to_numpy())),
    "replaced in a plain object": (Report, lambda it: setattr(it, "frame", Frame()), lambda it: 0),
    "array": (lambda: np.zeros((3, 3))[:, 1], lambda it: it.fill(1), lambda it: float(it.sum())),
    "frame": (Frame, Frame.fill, lambda it: len(it["name"].to_numpy())),
    "text": (lambda: io.StringIO("a"), lambda it: it.write("b"), io.StringIO.read),
    "upload": (lambda: io.BytesIO(b"a"), lambda it: it.write(b"b"), lambda it: [it.read(), it.close()]),
    "in a record": (lambda: Order(lines=[bytearray(2)]), lambda it: it.lines[0].append(1), lambda it: 0),
}


@pytest.mark.parametrize(("make", "change", "read"), DATA.values(), ids=DATA)
@pytest.mark.parametrize("is_changed", [False, True])
def test_a_change_to_data_parks_the_replay_and_a_read_does_not(deploys, make, change, read, is_changed):
    def code(ctx):
        data = make()
        ctx.step("use", lambda: (change if is_changed else read)(data))
        ctx.wait_for_signal("go")

    handle = deploys.start(code)
    deploys.wake()

    assert ("has changed 'data'" in deploys.cause and "return the value" in deploys.cause) is is_changed
    assert (handle.status() == "completed") is not is_changed


@pytest.mark.parametrize("step_pauses", [(0, 0), (0, 30), (30, 0), (15, 15)])
@pytest.mark.parametrize("branch_pause", [0, 1, 20, 100])
@pytest.mark.parametrize("is_in_function", [False, True])
def test_a_counter_that_a_step_and_a_branch_share_is_right_or_parks(
    deploys, step_pauses, branch_pause, is_in_function
):
    async def pause(iterations):
        for _ in range(iterations):
            await asyncio.sleep(0)

    async def code(ctx):
        stats = {"n": 10}

        async def add(before, after):
            await pause(before)
            stats["n"] += 1
            await pause(after)

        step = ctx.astep("add", add, *step_pauses)
        step = step if is_in_function else asyncio.create_task(step)
        branch = asyncio.create_task(add(branch_pause, 0))
        await step
        await branch
        await ctx.await_signal("go")
        return stats["n"]

    handle = deploys.start(code)
    deploys.wake()

    assert "have both changed a number in 'stats'" in deploys.cause or handle.result() == 12


@pytest.mark.parametrize("is_in_step", [False, True])
def test_a_counter_that_only_steps_or_only_branches_change_is_restored(tq_app, deploys, is_in_step):
    class Crawler:
        def __init__(self):
            self.done = 0

        async def fetch(self, number):
            await asyncio.sleep(number % 3 / 1000)
            self.done += is_in_step

    async def code(ctx):
        crawler, places = Crawler(), asyncio.Semaphore(4)

        async def visit(number):
            async with places:
                await ctx.astep(f"fetch {number}", crawler.fetch, number)
            crawler.done += not is_in_step

        await asyncio.gather(*map(visit, range(12)))
        crawler.done += 100
        await ctx.asleep("replay", 1)
        return crawler.done

    assert tq_app.finish(deploys.start(code)) == 112


def test_a_loop_over_many_captured_rows_copies_them_once(tq_app, deploys, monkeypatch):
    copies, renew = [], Copy.renew
    monkeypatch.setattr(Copy, "renew", lambda copy: [copies.append(1), renew(copy)])

    def code(ctx):
        items = [{"n": n} for n in range(SMALL_ITEMS_MAX)]
        return sum(ctx.step(f"read {at}", lambda at=at: items[at]["n"]) for at in range(20))

    assert tq_app.finish(deploys.start(code)) == 190
    assert len(copies) < SMALL_ITEMS_MAX + 100


def test_a_local_dict_of_clients_and_a_cache_are_neither_compared_nor_saved(tq_app, deploys):
    def fetch(region, clients, cache):
        cache[len(cache)] = clients.setdefault(region, Client()).calls

    def code(ctx):
        clients = {}
        for region in ("eu", "us", "eu"):
            ctx.step("fetch", fetch, region, clients, CACHE)
            ctx.step("fetch again", fetch, region, clients, CACHE)
            ctx.sleep("replay", 1)
        return "done"

    CACHE.clear()
    assert (tq_app.finish(deploys.start(code)), len(CACHE)) == ("done", 6)


def test_the_last_replay_under_tq_app_compares_the_result(deploys):
    def code(ctx):
        numbers = iter(range(5))
        ctx.step("skip", next, numbers)
        return next(numbers)

    with pytest.raises(AssertionError, match="has returned 1, but a replay would return 0"):
        deploys.start(code)


def test_the_last_replay_accepts_a_result_that_differs_in_every_run(deploys):
    assert deploys.start(lambda ctx: [ctx.step("one", int), uuid4()]).status() == "completed"


@pytest.mark.parametrize("row", [dict, lambda price: Order(price)], ids=["dicts", "records"])
def test_a_change_in_the_middle_of_many_rows_is_restored(tq_app, deploys, row):
    def pay(rows, at):
        (rows[at] if row is dict else vars(rows[at]))["price"] = 0

    def code(ctx):
        rows = [row(price=1) for _ in range(SMALL_ITEMS_MAX + 1)]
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
            self.connection = self.connection or threading.Lock()

    def code(ctx):
        database = Database()
        for name in ("a", "b", "c"):
            ctx.step(name, database.query)
            ctx.step(f"{name} again", database.query)
            ctx.sleep(f"after {name}", 1)
        return "done"

    assert tq_app.finish(deploys.start(code)) == "done"


LONG = range(SMALL_ITEMS_MAX + 1)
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

    assert tq_app.finish(handle) == [SMALL_ITEMS_MAX, -1, -2]
    assert all(each.value_bytes < 100 for each in tq_app.client.list_steps(handle.id))
