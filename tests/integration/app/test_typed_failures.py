"""A `TaskFailed` is also an instance of the exception that failed its task."""

import asyncio
import pickle
import sys
import traceback
import urllib.error
from abc import ABC
from concurrent.futures import Future
from dataclasses import dataclass

import msgpack
import pytest

from tq import App, Encryption, Fatal, RetryLater, TaskFailed, chain, current, group
from tq.app.values.failures import pack_failure, typed
from tq.app.values.serialization import STANDARD_TYPES
from tq.errors import TaskNotFound
from tq.model.limits import EXCEPTION_BYTES_MAX
from tq.model.payloads import readable_payload, without_secrets


class PaymentError(Exception):
    pass


class CardDeclined(PaymentError):
    def __init__(self, *, card, code):
        super().__init__(f"card {card} was declined")
        self.card, self.code = card, code


class Refused(Fatal):
    pass


@pytest.fixture(params=["plain", "encrypted"])
def app(request):
    keys = Encryption({"k": b"x" * 32}) if request.param == "encrypted" else None
    return App("nowhere.invalid:1", encryption=keys)


@pytest.fixture
def charge(app):
    @app.task(max_retries=0)
    def charge(previous=None):
        raise CardDeclined(card=42, code="funds") from KeyError("limit")

    return charge


def check(error):
    assert isinstance(error, CardDeclined) and isinstance(error, TaskFailed)
    assert (error.card, error.code, error.args) == (42, "funds", ("card 42 was declined",))
    assert str(error) == error.text and error.task_id and "CardDeclined" in error.error
    assert type(error.__cause__) is CardDeclined and type(error.__cause__.__cause__) is KeyError
    return "checked"


FLOWS = {
    "task": lambda charge: charge.s(),
    "chain": lambda charge: chain(charge.s(), charge.s()),
    "group in a chain": lambda charge: chain(group(charge.s()), charge.s()),
}


@pytest.mark.parametrize("flow", FLOWS.values(), ids=FLOWS)
def test_a_handle_and_every_run_of_a_caller_get_the_class(tq_app, app, charge, flow):
    @app.task
    def order():
        try:
            current().call("charge", flow(charge))
        except CardDeclined as error:
            current().sleep("replay", 1)
            return check(error)

    @app.task
    async def aorder():
        try:
            await asyncio.gather(current().acall("charge", flow(charge)), current().astep("other", list))
        except CardDeclined as error:
            await current().asleep("replay", 1)
            return check(error)

    assert tq_app.finish(order.send()) == tq_app.finish(aorder.send()) == "checked"
    handle = flow(charge).send()
    with pytest.raises(CardDeclined) as raised:
        tq_app.finish(handle)
    check(raised.value)


def test_a_stream_and_a_drain_raise_the_class(tq_app, charge):
    handle = charge.send()
    with pytest.raises(CardDeclined):
        tq_app.drain(raise_on_failure=True)
    with pytest.raises(CardDeclined):
        list(handle.stream())


def test_a_group_passes_the_class_on_and_a_step_keeps_it(tq_app, app, charge):
    @app.task
    def merge(results):
        (kept,) = current().step("keep", lambda: results)
        current().sleep("replay", 1)
        return check(results[0]), check(kept)

    pages = group(charge.s(), return_exceptions=True)

    assert tq_app.finish((pages | merge.s()).send()) == ["checked"] * 2
    check(tq_app.finish(handle := pages.send())[0])
    assert "exception" not in str(readable_payload(handle.info().result))


def test_a_failure_that_leaves_a_step_is_replayed_with_its_class(tq_app, app, charge):
    @app.task
    def order():
        try:
            current().step("pay", lambda: current().call("charge", charge.s()))
        except CardDeclined as error:
            current().sleep("replay", 1)
            return check(error)

    assert tq_app.finish(order.send()) == "checked"


def test_a_caller_that_does_not_catch_it_passes_it_on(tq_app, app, charge):
    inner = app.task(name="inner")(lambda: current().call("charge", charge.s()))
    outer = app.task(name="outer")(lambda: current().call("inner", inner.s()))
    with pytest.raises(CardDeclined) as raised:
        tq_app.finish(outer.send())
    assert raised.value.card == 42


def test_uncaught_it_acts_as_a_plain_failure(tq_app, app, charge):
    @app.task(no_retry_on=CardDeclined, on_exhausted="park")
    def parked():
        current().call("charge", charge.s())

    @app.task
    def refuse():
        raise Refused

    @app.task(no_retry_on=Refused, max_retries=2)
    def retried(results):
        raise results[0]

    first, second = parked.send(), (group(refuse.s(), return_exceptions=True) | retried.s()).send()
    tq_app.run_for("1h")

    assert first.info().is_parked
    assert len(app.handle(tq_app.tasks(retried)[0].task_id).info().attempts) == 3
    assert second.status() == "dead_letter"


def test_a_retry_drops_the_exception_of_the_earlier_attempt(tq_app, app):
    errors = [TimeoutError(), KeyError("first")]

    @app.task(max_retries=0)
    def flaky():
        raise errors.pop()

    handle = flaky.send()
    with pytest.raises(KeyError):
        tq_app.finish(handle)
    handle.retry()
    with pytest.raises(TaskFailed) as raised:
        tq_app.finish(handle)
    assert type(raised.value) is TaskFailed


def test_an_encrypted_exception_is_unreadable_without_the_key(tq_app):
    app = App("nowhere.invalid:1", encryption=Encryption({"k": b"x" * 32}))

    @app.task(max_retries=0)
    def charge():
        raise KeyError("the card 4242")

    handle = charge.send()
    tq_app.drain()

    assert b"4242" not in tq_app.client.get_task(handle.id).view.exception
    with pytest.raises(TaskFailed) as raised:
        App("nowhere.invalid:1").handle(handle.id).result()
    assert type(raised.value) is TaskFailed


# Rebuilding


def rebuilt(error, change=lambda saved: saved):
    failure = TaskFailed("text", task_id="id", status="dead_letter", cause="error", error="error")
    packed = pack_failure(error, STANDARD_TYPES, None)
    assert len(packed) <= EXCEPTION_BYTES_MAX
    failure._exception = packed and msgpack.packb(change(msgpack.unpackb(packed)))
    return typed(failure, STANDARD_TYPES)


@pytest.mark.parametrize(
    "error", [TimeoutError(), TaskNotFound(), RetryLater(), StopIteration(), KeyboardInterrupt(), Exception()]
)
def test_a_class_that_means_something_else_around_a_call_is_left_out(error):
    assert type(rebuilt(error)) is TaskFailed


def test_an_unknown_class_gives_its_nearest_base_and_imports_nothing():
    error = CardDeclined(card=1, code="funds")
    failure = rebuilt(error, lambda saved: saved | {"classes": ["this:Zen", *saved["classes"][1:]]})

    assert isinstance(failure, PaymentError) and not isinstance(failure, CardDeclined)
    assert failure.card == 1 and "this" not in sys.modules


@pytest.mark.parametrize("name", ["os:system", "builtins:exec", "builtins:SystemExit", ":Declined", 7])
def test_data_that_names_no_exception_class_gives_a_plain_failure(name):
    assert type(rebuilt(KeyError("x"), lambda saved: saved | {"classes": [name]})) is TaskFailed


def test_no_code_of_the_class_runs():
    calls = []

    class Meta(type):
        def __new__(cls, *args):
            calls.append("metaclass")
            return super().__new__(cls, *args)

    class Registering(LookupError, ABC):  # noqa: B024
        def __init_subclass__(cls):
            calls.append("subclass")

        def __new__(cls, required):
            calls.append("new")
            return super().__new__(cls)

        def __init__(self, required):
            calls.append("init")

    class Special(Registering, metaclass=type("Both", (Meta, type(ABC)), {})):
        pass

    error = Special(1)
    calls.clear()

    assert isinstance(rebuilt(error), Registering)
    assert calls == []


def test_the_exceptions_own_attributes_win_and_tqs_have_other_names():
    @dataclass(frozen=True)
    class ApiError(Exception):
        status: int
        text: str
        task_id: str

    failure = rebuilt(ApiError(404, "body", "theirs"))

    assert (failure.status, failure.text, failure.task_id, failure.cause) == (404, "body", "id", "error")
    assert (failure.task_status, failure.task_text, str(failure)) == ("dead_letter", "text", "text")
    assert failure.__cause__.text == "body" and failure in {failure}
    copy = pickle.loads(pickle.dumps(failure))  # noqa: S301
    assert (type(copy), copy.status) == (TaskFailed, "dead_letter")


def http_error():
    with urllib.error.HTTPError("u", 503, "busy", {}, None) as error:  # it warns unless it is closed
        return error


def test_errors_of_the_standard_library_keep_their_fields():
    assert rebuilt(FileNotFoundError(2, "missing", "a.txt")).filename == "a.txt"
    assert rebuilt(UnicodeDecodeError("utf-8", b"\xff", 0, 1, "bad")).reason == "bad"
    assert rebuilt(http_error()).code == 503


class Delegating(Exception):
    """Like urllib's HTTPError, it looks other attributes up in one that cannot be saved."""

    def __init__(self):
        self.file, self.fields = sys.stdin, {"reason": "busy"}

    def __getattr__(self, name):
        return self.fields[name] if name in self.fields else getattr(vars(self)["file"], name)


@pytest.mark.parametrize("make", [Delegating, http_error])
def test_an_exception_that_has_lost_its_delegate_can_be_printed_and_inspected(make):
    failure, wrapper = rebuilt(make()), Refused()
    wrapper.__cause__ = make()

    assert (failure.reason, getattr(failure, "response", None)) == ("busy", None)
    for each in (failure, rebuilt(wrapper)):
        assert traceback.format_exception(each)[-1].endswith("TaskFailed: text\n")


def test_a_failure_is_true_although_its_exception_is_empty():
    class Problems(Exception):
        def __len__(self):
            return 0

    future = Future()
    future.set_exception(rebuilt(Problems()))
    with pytest.raises(Problems):
        future.result()


def test_readers_get_no_secret_of_a_url_at_any_depth():
    url = "postgres://ann:hunter2@db/shop"
    error = ConnectionError(url)
    error.settings, error.client = {"urls": [url]}, type("Client", (), {"__str__": lambda self: url})()
    error.stderr, error.inner, error.port = url.encode(), [KeyError(url)], 5432
    error.__cause__ = ValueError(error.client)

    assert b"hunter2" not in without_secrets(pack_failure(error, STANDARD_TYPES, None))
    assert rebuilt(error).settings == {"urls": [url]}


@pytest.mark.parametrize("count", [1, 30, 3_000])
def test_a_large_exception_keeps_its_class(count):
    error = KeyError(*["x" * (100_000 // count)] * count)
    error.small = 1
    assert isinstance(rebuilt(error), KeyError)
    assert count > 1 or rebuilt(error).small == 1
