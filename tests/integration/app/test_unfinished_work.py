"""A task does not complete without the work of its branches, or without a message that it was sent."""

import asyncio
import re
from dataclasses import dataclass

import pytest

from tq import Restarted, current
from tq.app.steps.concurrency import emitters
from tq.app.steps.run import in_progress


@pytest.fixture(autouse=True)
def short_patience(monkeypatch):
    monkeypatch.setattr(in_progress, "BUSY_SECONDS_MAX", 0.2)
    monkeypatch.setattr(emitters, "LINGER_SECONDS_MAX", 0.3)


# Branches that are left when the task returns


async def after_step(ctx, effects):
    await ctx.astep("first", asyncio.sleep, 0.01)
    await ctx.astep("last", effects, "last")


async def after_timer(ctx, effects):
    await ctx.astep("first", int)
    await asyncio.sleep(0.05)
    await ctx.astep("last", effects, "last")


async def after_sleep(ctx, effects):
    await ctx.asleep("first", "1d")
    await ctx.astep("last", effects, "last")


async def before_any_step(ctx, effects):
    await asyncio.sleep(0.05)
    await ctx.astep("last", effects, "last")


def leaving(branch, effects, end, *, has_step=True):
    async def code(ctx):
        task = asyncio.create_task(branch(ctx, effects))
        if has_step:
            await ctx.astep("own", int)
        if end == "await":
            await task
        elif end == "cancel":
            task.cancel()
        return "done"

    return code


@pytest.mark.parametrize("has_step", [False, True])
@pytest.mark.parametrize("branch", [after_step, after_timer, after_sleep, before_any_step])
def test_a_branch_with_steps_left_parks_the_task_until_it_is_awaited(
    tq_app, deploys, effects, branch, has_step
):
    handle = deploys.start(leaving(branch, effects, "", has_step=has_step))
    assert "returns while a branch has yet to finish" in deploys.cause
    assert "await or cancel every branch" in deploys.cause

    deploys.serve(leaving(branch, effects, "await", has_step=has_step))

    assert (tq_app.finish(handle), effects) == ("done", ["last"])


@pytest.mark.parametrize("branch", [after_step, after_timer, after_sleep, before_any_step])
def test_a_cancelled_branch_is_left(deploys, effects, branch):
    handle = deploys.start(leaving(branch, effects, "cancel"))

    assert (handle.status(), effects) == ("completed", [])


def test_a_step_that_the_task_has_only_created_runs(deploys, effects):
    async def mail(user):
        await current().astep(f"mail {user}", effects, user)

    async def code(ctx):
        return len([asyncio.create_task(mail(user)) for user in "ab"])

    assert (deploys.start(code).status(), effects) == ("completed", ["a", "b"])


def test_a_branch_that_never_ends_parks_the_task(deploys):
    async def poll(ctx, _):
        await ctx.astep("first", int)
        await asyncio.sleep(60)

    deploys.start(leaving(poll, None, ""))

    assert "a branch that has begun steps is still running" in deploys.cause


@pytest.mark.parametrize("has_step", [False, True])
def test_a_background_task_that_never_begins_a_step_is_left(deploys, monkeypatch, has_step):
    monkeypatch.setattr(in_progress, "PLAIN_BUSY_SECONDS_MAX", 0.05)

    handle = deploys.start(leaving(lambda *_: asyncio.sleep(3_600), None, "", has_step=has_step))

    assert handle.status() == "completed"


def test_what_a_step_leaves_running_does_not_delay_the_result(deploys, effects, monkeypatch):
    monkeypatch.setattr(in_progress, "BUSY_SECONDS_MAX", 60)

    async def keep_alive():
        await asyncio.sleep(10)
        effects("the result has waited")

    async def connect(pool):
        pool.append(asyncio.create_task(keep_alive()))

    async def code(ctx):
        pool = []
        await ctx.astep("connect", lambda: connect(pool))

    assert (deploys.start(code).status(), effects) == ("completed", [])


def test_an_idle_consumer_and_a_bare_loser_are_left(deploys, effects):
    async def code(ctx):
        queue = asyncio.Queue()

        async def consume():
            while True:
                await ctx.astep("handle", effects, await queue.get())
                queue.task_done()

        consumer = asyncio.create_task(consume())
        queue.put_nowait("item")
        await queue.join()
        racers = [asyncio.create_task(each) for each in (ctx.await_signal("no"), ctx.astep("win", int))]
        await asyncio.wait(racers, return_when=asyncio.FIRST_COMPLETED)
        return consumer.done()

    assert (deploys.start(code).status(), effects) == ("completed", ["item"])


def test_a_call_that_nothing_awaits_parks_the_task(deploys):
    child = deploys.children.task(name="child")(lambda: None)

    deploys.start(leaving(lambda ctx, _: ctx.acall("child", child.s()), None, ""))

    assert "has yet to finish call 'child'" in deploys.cause


# Values that a branch emits beside a wait


def relaying(values, *, joins=False, may_lose=False):
    async def code(ctx):
        if may_lose:
            ctx.renamed("lost values", to="lost values")
        queue = asyncio.Queue()

        async def consume():
            while True:
                value = await queue.get()
                await asyncio.sleep(0.01)
                await ctx.aemit(value)
                queue.task_done()

        await ctx.astep("produce", lambda: [queue.put_nowait(each) for each in values])
        consumer = asyncio.create_task(consume())
        try:
            if joins:
                await queue.join()
            await ctx.asleep("wait", "1h")
        finally:
            consumer.cancel()

    return code


def test_a_wait_lets_a_branch_emit_what_a_step_has_queued(tq_app, deploys):
    handle = deploys.start(relaying(range(5)))
    tq_app.finish(handle)

    assert list(handle.stream()) == [0, 1, 2, 3, 4]


class Relay:
    """Emits what `fill` has queued, with pauses that are longer than a run allows without a queue."""

    def __init__(self, count):
        self.queue = asyncio.Queue()
        self.count = count
        self.emitted = []

    def fill(self):
        fill(self.queue, self.count)

    async def run(self, ctx, *step):
        await ctx.astep("produce", *step)
        consumer = asyncio.create_task(self.consume(ctx))
        try:
            await ctx.asleep("wait", "1h")
        finally:
            consumer.cancel()

    async def consume(self, ctx):
        while True:
            value = await self.queue.get()
            await asyncio.sleep(0.1)
            await ctx.aemit(value)
            self.emitted.append(value)


@dataclass
class Holder:
    queue: asyncio.Queue


def fill(queue, count):
    for number in range(count):
        queue.put_nowait(number)


def capturing(queue, count):
    return (lambda: fill(queue, count),)


@pytest.fixture
def short_pauses(monkeypatch):
    monkeypatch.setattr(emitters, "FIRST_VALUE_SECONDS", 0.01)
    monkeypatch.setattr(emitters, "NEXT_VALUE_SECONDS", 0.01)


@pytest.mark.parametrize(
    ("count", "step"),
    [
        (1, lambda relay: (relay.queue.put_nowait, 0)),
        (3, lambda relay: (fill, relay.queue, 3)),
        (3, lambda relay: capturing(relay.queue, 3)),
        (3, lambda relay: (relay.fill,)),
        (3, lambda relay: (lambda holder: fill(holder.queue, 3), Holder(relay.queue))),
    ],
)
def test_a_wait_lets_a_slow_branch_empty_the_queue_of_a_step(
    tq_app, deploys, monkeypatch, short_pauses, count, step
):
    monkeypatch.setattr(emitters, "LINGER_SECONDS_MAX", 10)

    async def code(ctx):
        relay = Relay(count)
        await relay.run(ctx, *step(relay))

    handle = deploys.start(code)
    tq_app.finish(handle)

    assert list(handle.stream()) == list(range(count))


def test_a_slow_branch_that_leaves_values_in_the_queue_of_a_step_parks_the_task(deploys, short_pauses):
    async def code(ctx):
        relay = Relay(100)
        await relay.run(ctx, relay.fill)

    deploys.start(code)

    assert "sleep 'wait' ends a run while a branch is emitting" in deploys.cause


@pytest.mark.parametrize("count", [1, 5])
def test_a_step_is_saved_only_once_a_branch_has_emitted_what_it_queued(tq_app, deploys, monkeypatch, count):
    monkeypatch.setattr(emitters, "LINGER_SECONDS_MAX", 10)

    async def code(ctx):
        relay = Relay(count)
        consumer = asyncio.create_task(relay.consume(ctx))
        await ctx.astep("produce", relay.fill)
        consumer.cancel()
        return relay.emitted

    assert tq_app.finish(deploys.start(code)) == list(range(count))


def test_a_step_that_is_cancelled_while_its_queue_drains_still_gives_its_result(tq_app, deploys, effects):
    async def code(ctx):
        relay = Relay(100)

        async def produce():
            await ctx.astep("produce", relay.fill)
            effects("reached")

        branches = [asyncio.create_task(relay.consume(ctx)), asyncio.create_task(produce())]
        while not relay.emitted:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        for each in branches:
            each.cancel()
        await asyncio.wait(branches)

    tq_app.finish(deploys.start(code))

    assert effects == ["reached"]


@pytest.mark.parametrize("is_filled_by_step", [False, True])
def test_steps_that_share_a_queue_do_not_wait_for_each_other(tq_app, deploys, monkeypatch, is_filled_by_step):
    monkeypatch.setattr(emitters, "LINGER_SECONDS_MAX", 3_600)

    async def code(ctx):
        queue = asyncio.Queue()
        if is_filled_by_step:
            await asyncio.gather(*(ctx.astep(f"fill {number}", fill, queue, 2) for number in range(2)))
        else:
            fill(queue, 4)
        unrelated = asyncio.create_task(asyncio.sleep(3_600))
        taken = [await ctx.astep("take", queue.get) for _ in range(3)]
        unrelated.cancel()
        return taken

    deploys.options = {"timeout": "1h"}
    assert len(tq_app.finish(deploys.start(code))) == 3


def test_a_slow_heartbeat_beside_an_empty_queue_does_not_park_the_task(tq_app, deploys, short_pauses):
    async def code(ctx):
        async def beat():
            while True:
                await asyncio.sleep(0.05)
                await ctx.aemit("working")

        heartbeat = asyncio.create_task(beat())
        try:
            await ctx.astep("produce", fill, asyncio.Queue(), 0)
            await ctx.asleep("wait", "1h")
        finally:
            heartbeat.cancel()
        return "done"

    assert tq_app.finish(deploys.start(code)) == "done"


def test_a_branch_that_does_not_stop_emitting_parks_the_task(deploys):
    deploys.start(relaying(range(1_000)))

    assert "sleep 'wait' ends a run while a branch is emitting" in deploys.cause


def test_lost_values_keep_the_task_parked_until_their_step_is_repeated(tq_app, deploys):
    handle = deploys.start(relaying(range(60)))
    tq_app.run_for("2h")
    assert "while a branch is emitting" in deploys.cause

    deploys.serve(relaying(range(60), joins=True))
    tq_app.run_for("2h")
    assert "--from-step" in deploys.cause

    handle.retry(from_step="produce")
    tq_app.finish(handle)
    assert list(handle.stream())[-61:] == [Restarted(1), *range(60)]


@pytest.mark.parametrize("is_parked_first", [False, True])
def test_a_task_can_declare_that_it_goes_on_without_the_values(tq_app, deploys, is_parked_first):
    handle = deploys.start(relaying(range(1_000), may_lose=not is_parked_first))
    assert bool(deploys.cause) is is_parked_first

    deploys.serve(relaying(range(1_000), may_lose=True))
    tq_app.finish(handle)

    assert 0 < len(list(handle.stream())) < 1_000


def test_a_branch_that_emits_while_the_run_ends_parks_the_task(tq_app, deploys):
    async def code(ctx):
        may_emit = asyncio.Event()

        async def consume():
            await may_emit.wait()
            await ctx.aemit("queued")

        consumer = asyncio.create_task(consume())
        try:
            await ctx.astep("produce", int)
            await ctx.asleep("wait", "1h")
        finally:
            may_emit.set()
            await asyncio.wait([consumer])

    deploys.start(code)
    tq_app.run_for("2h")

    assert "`await branch`" in deploys.cause


# Signals


def cart(saved, *, is_draining=False):
    def code(ctx):
        items = []
        while message := ctx.receive("next", ["add", "checkout"], timeout="1h"):
            if message.name == "checkout":
                break
            items.append(message.value)
        ctx.sleep("save", "1m")
        while is_draining and (message := ctx.receive("rest", ["add"], timeout=0, close=True)):
            items.append(message.value)
        saved(items)

    return code


@pytest.mark.parametrize("end", ["timeout", "checkout"])
def test_a_message_after_the_last_wait_parks_the_task(tq_app, deploys, end):
    saved = []
    deploys.options = {"unique": "one"}
    handle = deploys.start(cart(saved.append))
    deploys.task.s().signal("add", "tea", start=True)
    tq_app.drain()
    tq_app.advance("1h") if end == "timeout" else handle.signal("checkout")
    tq_app.drain()

    deploys.task.s().signal("add", "milk", start=True)
    tq_app.run_for("61s")
    assert "returns without reading the signal 'add'" in deploys.cause

    deploys.serve(cart(saved.append, is_draining=True))
    assert (handle.status(), saved[-1]) == ("completed", ["tea", "milk"])


@pytest.mark.parametrize("is_late", [False, True])
def test_a_repeated_webhook_and_a_late_approval_stay_unread(tq_app, deploys, is_late):
    def code(ctx):
        ctx.receive("next", ["paid"], timeout="1h")
        ctx.sleep("ship", "1h")

    deploys.options = {"unique": "one"}
    handle = deploys.start(code)
    tq_app.run_for("61m" if is_late else "1m")
    for _ in range(2):
        deploys.task.s().signal("paid", start=not is_late)

    tq_app.finish(handle)
    assert "unread signal" in handle.info().state_reason


def selecting(*names):
    def code(ctx):
        name, _ = ctx.select("decision", names)
        ctx.step("act", str, name)
        ctx.wait_for_signal("go")
        return name

    return code


def test_a_wait_takes_the_oldest_of_the_new_codes_signals(tq_app, deploys):
    handle = deploys.start(selecting("approve", "refuse"))
    for name in ("withdraw", "approve", "go"):
        handle.signal(name)

    deploys.serve(selecting("approve", "refuse", "withdraw"))

    assert tq_app.finish(handle) == "withdraw"


def test_a_wait_keeps_a_signal_that_the_task_has_acted_on(tq_app, deploys):
    handle = deploys.start(selecting("approve", "refuse"))
    handle.signal("withdraw")
    deploys.wake("approve")

    deploys.serve(selecting("approve", "refuse", "withdraw"))
    deploys.wake()

    assert tq_app.finish(handle) == "approve"


@dataclass
class Payment:
    cents: int


def paying(hint, *, skips=False):
    def code(ctx):
        if skips:
            ctx.renamed("paid", to="paid")
        try:
            return repr(ctx.wait_for_signal("paid", timeout="1h", type=hint))
        except TimeoutError:
            return ctx.step("cancel", str, "cancelled")

    return code


@pytest.mark.parametrize(
    ("remedy", "outcome"), [("deploy", "'5 EUR'"), ("correct", "Payment(cents=500)"), ("skip", "cancelled")]
)
def test_an_unreadable_signal_parks_the_task_instead_of_timing_out(tq_app, deploys, remedy, outcome):
    handle = deploys.start(paying(Payment))
    tq_app.advance("1m")
    handle.signal("paid", "5 EUR")
    tq_app.run_for("2h")
    assert "times out, although a signal came that the code could not read" in deploys.cause
    (step,) = re.findall("--from-step '(.*?)'", deploys.cause)

    if remedy == "correct":
        handle.signal("paid", {"cents": 500})
    else:
        deploys.serve(paying(str) if remedy == "deploy" else paying(Payment, skips=True))
    if remedy != "skip":
        handle.retry(from_step=step)

    assert tq_app.finish(handle) == outcome
