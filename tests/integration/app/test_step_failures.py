"""A later run takes the branch that the task took when it handled a step's failure."""

import asyncio
import errno
import json
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from decimal import Decimal
from types import ModuleType

import httpx
import pydantic
import pytest

from tq import Fatal, RetryLater, Snooze, TaskFailed, current


def test_a_fallback_is_charged_once(tq_app, app, effects, warnings):
    @app.task
    def pay():
        ctx = current()
        try:
            via = ctx.step("primary", effects.failing, "primary")
        except ConnectionError:
            via = ctx.step("backup", effects, "backup")
        ctx.sleep("settle", 1)
        return via

    handle = pay.send()

    assert tq_app.finish(handle) == "backup"
    assert (effects, warnings()) == (["primary", "backup"], [])
    assert tq_app.client.list_steps(handle.id)[0].error == "ConnectionError: primary"


def test_a_fallback_that_fails_is_retried_alone(tq_app, app, effects):
    @app.task
    async def pay():
        try:
            return await current().astep("primary", effects.failing, "primary")
        except ConnectionError:
            return await current().astep("backup", effects.failing, "backup")

    assert tq_app.finish(pay.send()) == "backup"
    assert effects == ["primary", "backup", "backup"]


def reraise(error):
    raise error


def wrap(error):
    raise RuntimeError("wrapped") from error


def regroup(error):
    raise ExceptionGroup("all", [ValueError(), error])


def snooze(error):
    raise Snooze(1) from error


@pytest.mark.parametrize("leave", [reraise, wrap, regroup, snooze])
@pytest.mark.parametrize("waits", [False, True])
def test_a_first_step_whose_failure_is_raised_again_is_retried(tq_app, app, effects, warnings, leave, waits):
    @app.task(max_retries=1)
    def order():
        ctx = current()
        try:
            return ctx.step("charge", effects.failing, "charge")
        except ConnectionError as error:
            ctx.step("report", effects, "report")
            if waits:
                ctx.sleep("pause", 1)
            leave(error)

    assert tq_app.finish(order.send()) == "charge"
    assert effects == ["charge", "report", "charge"]
    assert warnings() == []


def test_a_step_that_always_fails_before_a_finally_block_uses_up_the_retries(tq_app, app, effects):
    @app.task(max_retries=2)
    async def order():
        try:
            await current().astep("charge", effects.failing, "charge", times=99)
        finally:
            await current().astep("unlock", effects, "unlock")

    with pytest.raises(TaskFailed, match="ConnectionError"):
        tq_app.finish(order.send())
    assert effects == ["charge", "unlock", "charge", "charge"]


def test_a_new_exception_without_from_keeps_the_failure_and_says_so(tq_app, app, effects, warnings):
    @app.task(max_retries=1)
    def order():
        try:
            current().step("charge", effects.failing, "charge")
        except ConnectionError:
            current().step("report", effects, "report")
            raise RuntimeError  # noqa: B904

    with pytest.raises(TaskFailed):
        tq_app.finish(order.send())
    assert effects == ["charge", "report"]
    assert "step 'charge'" in warnings("step_failure_kept")[0]


@pytest.mark.parametrize("error", [ConnectionError(), Snooze(1), RetryLater(), Fatal()])
def test_an_uncaught_exception_is_not_saved(tq_app, app, effects, warnings, error):
    handle = app.task(name="t")(lambda: current().step("a", effects.failing, "a", error)).send()
    tq_app.drain()
    assert tq_app.client.list_steps(handle.id) == []
    if isinstance(error, Fatal):
        handle.retry()

    assert (tq_app.finish(handle), warnings()) == ("a", [])


def test_a_retry_loop_replays_each_failure_of_one_name(tq_app, app, effects):
    shared = ConnectionError()

    @app.task(max_retries=1)
    def poll():
        for _ in range(2):
            with suppress(ConnectionError):
                return current().step("poll", effects.failing, "poll", shared, 3)
        return current().step("poll", effects.failing, "poll", shared, 3)

    assert tq_app.finish(poll.send()) == "poll"
    assert effects == ["poll"] * 4


@pytest.mark.parametrize("is_caught", [False, True])
def test_a_failure_inside_a_step_shares_the_fate_of_that_step(tq_app, app, effects, is_caught):
    @app.task(max_retries=1)
    def nested():
        ctx = current()

        def outer():
            try:
                return ctx.step("inner", effects.failing, "inner")
            finally:
                ctx.step("tidy", effects, "tidy")

        try:
            return ctx.step("outer", outer)
        except ConnectionError:
            ctx.sleep("pause", 1)
            if not is_caught:
                raise

    assert tq_app.finish(nested.send()) == (None if is_caught else "inner")
    assert effects == ["inner", "tidy"] + ([] if is_caught else ["inner"])


def test_concurrent_branches_replay_their_own_failures(tq_app, app, effects, warnings):
    async def late(name):
        await asyncio.sleep(0.01)
        return effects.failing(name)

    @app.task(max_retries=0)
    async def fan_out():
        ctx = current()

        async def branch(name, has_fallback):
            try:
                return await ctx.astep(name, late, name)
            except ConnectionError:
                return await ctx.astep(f"{name} again", effects, name.upper()) if has_fallback else None

        return await asyncio.gather(ctx.asleep("nap", 1), branch("a", True), branch("b", False))

    assert tq_app.finish(fan_out.send()) == [None, "A", None]
    assert (sorted(effects), warnings()) == (["A", "a", "b"], [])


def test_an_uncaught_failure_is_retried_although_another_thread_went_on(tq_app, app, effects):
    @app.task(max_retries=1)
    def parallel():
        ctx = current()
        with ThreadPoolExecutor(1) as pool:
            failing = pool.submit(ctx.step, "a", effects.failing, "a")
        return [ctx.step("b", effects, "b"), failing.result()]

    assert tq_app.finish(parallel.send()) == ["b", "a"]
    assert effects == ["a", "b", "a"]


class Declined(Exception):
    def __init__(self, card, *, amount):
        super().__init__(f"{card} declined")
        self.amount, self.lock = amount, threading.Lock()

    def __new__(cls, card, *, amount):
        return super().__new__(cls)


class Slotted(KeyError):
    __slots__ = ("hint",)


@dataclass(frozen=True)
class Frozen(Exception):
    code: int


def slotted():
    error = Slotted(("a", 1))
    error.hint = None
    raise error


def raiser(error):
    return lambda: reraise(error)


def http_error():
    httpx.Response(402, request=httpx.Request("GET", "http://vendor.invalid/")).raise_for_status()


FAILURES = {
    "constructor": (raiser(Declined("visa", amount=Decimal("1.50"))), lambda e: (e.args, e.amount)),
    "errno": (raiser(OSError(errno.ENOENT, "gone", "a.txt")), lambda e: (e.args, e.errno, e.filename)),
    "plain OSError": (raiser(OSError("down")), lambda e: (e.errno, e.filename)),
    "unicode": (lambda: b"a\xff".decode(), lambda e: (e.args, e.start, e.object)),
    "json": (lambda: json.loads("{"), lambda e: (e.pos, e.doc)),
    "process": (raiser(subprocess.CalledProcessError(2, ["ls"], b"x")), lambda e: (e.returncode, e.stdout)),
    "slots": (slotted, lambda e: (e.args, e.hint)),
    "frozen": (raiser(Frozen(7)), lambda e: e.code),
    "cause": (lambda: wrap(KeyError("k")), lambda e: repr(e.__cause__)),
    "odd argument": (raiser(ValueError(range(3))), lambda e: len(e.args)),
    "surrogate": (raiser(ValueError("x", "\udc80")), lambda e: e.args[0]),
    "group": (lambda: regroup(Slotted("k")), lambda e: (e.message, repr(e.exceptions))),
    "httpx": (http_error, lambda e: e.response.status_code),
    "pydantic": (
        lambda: pydantic.TypeAdapter(list[int]).validate_python(["x"]),
        lambda e: e.errors(include_url=False),
    ),
    "snooze": (raiser(Snooze(3)), lambda e: e.delay_ms),
    "task failed": (raiser(TaskFailed("no", task_id="7")), lambda e: (e.text, e.task_id)),
    "unserializable result": (object, lambda e: e.text),
}


def test_the_replayed_exception_is_like_the_original(tq_app, app):
    seen = {name: [] for name in FAILURES}

    @app.task(max_retries=0)
    def catch_all():
        for name, (function, describe) in FAILURES.items():
            try:
                current().step(name, function)
            except (Exception, Snooze) as error:  # noqa: BLE001
                text = "" if name in ("surrogate", "pydantic") else str(error)
                seen[name].append((error, (type(error), text, describe(error))))
        current().sleep("replay", 1)

    tq_app.finish(catch_all.send())

    for name, ((original, first), (replayed, second)) in seen.items():
        assert first == second, name
        assert replayed is not original


def test_an_attribute_that_cannot_be_saved_is_reported(tq_app, app, warnings):
    @app.task
    def pay():
        with suppress(Declined):
            current().step("card", raiser(Declined("visa", amount=1)))
        current().sleep("pause", 1)

    tq_app.finish(pay.send())

    (warning,) = warnings()
    assert "step 'card'" in warning
    assert "(lock)" in warning


def test_a_class_defined_in_the_task_matches_in_every_run(tq_app, app, effects):
    classes = []

    @app.task(max_retries=0)
    def pay():
        class Local(Exception):
            pass

        classes.append(Local)
        try:
            current().step("card", effects.failing, "card", Local())
        except Local as error:
            assert type(error) is Local
        current().sleep("a", 1)
        current().sleep("b", 1)

    tq_app.finish(pay.send())

    assert (effects, len(classes)) == (["card"], 3)


def test_a_class_that_is_not_loaded_parks_the_task_and_takes_no_branch(tq_app, app, effects, monkeypatch):
    vendor = ModuleType("vendor")
    vendor.Refused = type("Refused", (Exception,), {"__module__": "vendor"})

    @app.task(no_retry_on=Exception)
    def pay():
        try:
            current().step("card", effects.failing, "card", vendor.Refused())
        except Exception as error:  # noqa: BLE001
            effects(type(error).__name__)
        current().sleep("pause", 1)

    handle = pay.send()
    tq_app.drain()
    vendor.Refused.__module__ = "elsewhere"
    tq_app.advance(1)
    (sent,) = tq_app.drain()
    assert handle.info().state_reason.startswith("parked:")
    assert "step 'card': the exception class 'vendor:Refused' is not loaded" in sent.error
    monkeypatch.setitem(sys.modules, "vendor", vendor)

    tq_app.finish(handle)
    assert effects == ["card", "Refused", "Refused"]
