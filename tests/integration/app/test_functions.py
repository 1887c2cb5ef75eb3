"""Task functions as people write them, run against a real in-memory broker."""

import asyncio
import functools
import pickle
import socket
import time
from datetime import timedelta
from uuid import UUID

import pytest

from tests.unit.app import shop
from tq import App, BadRequest, BrokerUnavailable, RetryLater, Task, current
from tq.app.hints import warn_once


@pytest.fixture
def app() -> App:
    warn_once.cache_clear()
    return App()


def supplying(*first):
    def decorate(function):
        return functools.wraps(function)(lambda *args, **kwargs: function(*first, *args, **kwargs))

    return decorate


async def add(a: int, b: int) -> int:
    return a + b + current().attempt


class Adder:
    async def __call__(self, b: int) -> int:
        return await add(1, b)

    def method(self, b: int) -> int:
        return b + 2


@pytest.mark.parametrize(
    "function",
    [supplying(1)(add), functools.partial(add, 1), Adder(), Adder().method, functools.cache(Adder().method)],
    ids=["decorated", "partial", "object", "bound", "cached"],
)
def test_callable_runs_from_python_and_json(app, tq_app, function) -> None:
    task = app.task(function)
    task.send(2)
    tq_app.client.submit_task(task.name, b'{"b": "2"}')

    assert [sent.result for sent in tq_app.drain()] == [4, 4]


def test_direct_call_has_a_context_only_while_it_runs(app) -> None:
    assert app.task("sync")(lambda: current().progress(0.5) or current().task_type)() == "sync"
    assert app.task("restarts")(lambda: current().restarts)() == 0
    assert asyncio.run(app.task(add)(1, 2)) == 4
    with pytest.raises(RuntimeError):
        current()


def test_task_pickles_like_a_function() -> None:
    assert pickle.loads(pickle.dumps(shop.double)) is shop.double  # noqa: S301
    assert pickle.loads(pickle.dumps(shop.ECHO["thread"]))(1) == ["1", 1]  # noqa: S301


@pytest.mark.parametrize(
    ("mistake", "remedy"),
    [
        (lambda app: app.task(Adder.method), "is a method"),
        (lambda app: app.task(retries=3), "use max_retries"),
        (lambda app: app.task(bind=True), "tq.current"),
        (lambda app: app.task(retry_on="KeyError")(add), "exception classes"),
        (lambda app: app.task(add).send_many([{"a": 1, "b": 2}]), "tuple"),
        (lambda app: app.task(add).options(countdown=1), "use delay"),
        (lambda app: app.register_type(Adder), "encode and decode"),
    ],
)
def test_mistake_is_rejected_with_its_remedy(app, mistake, remedy) -> None:
    with pytest.raises(BadRequest, match=remedy):
        mistake(app)


def test_celery_methods_name_their_equivalent(app) -> None:
    with pytest.raises(AttributeError, match=r"\.send"):
        app.task(add).apply_async()
    with pytest.raises(AttributeError, match=r"\.result"):
        app.handle(UUID(int=1)).get()


@pytest.mark.parametrize(
    ("error", "status"),
    [
        (IndexError(), "failed"),
        (KeyError(), "dead_letter"),
        (ValueError(), "dead_letter"),
        (RetryLater(), "failed"),
        (ExceptionGroup("", [IndexError()]), "failed"),
        (ExceptionGroup("", [KeyError()]), "dead_letter"),
    ],
)
def test_retry_on_selects_exceptions(app, tq_app, error, status) -> None:
    @app.task(retry_on=LookupError, no_retry_on=[KeyError])
    def fail():
        raise error

    fail.send()

    assert [sent.status for sent in tq_app.drain()] == [status]


def test_bad_result_or_payload_fails_once(app, tq_app) -> None:
    app.task("f")(lambda: object()).send()
    tq_app.client.submit_task("f", b"\xc1")

    result, payload = tq_app.drain()

    assert result.status == payload.status == "dead_letter"
    assert "cannot serialize the result" in result.error and "or JSON" in payload.error


def test_likely_mistakes_are_logged(app, tq_app, caplog) -> None:
    other = app.task("other")(lambda: None)
    done = other.send()

    @app.task("poll")
    def poll():
        done.result(5)
        poll.options(unique_key="k").send()

    poll.options(unique_key="k").send()
    tq_app.drain()

    for text in ("tq.Snooze", "holds a worker slot"):
        assert caplog.text.count(text) == 1, text


def test_timeout_says_why_the_task_is_waiting(app, tq_app) -> None:
    handle = app.task(add).options(queue="urgent").send(1, 2)

    with pytest.raises(TimeoutError, match=handle.id) as caught:
        handle.result(0.01)

    assert f"pending: {handle.info().state_reason}" in str(caught.value)


def test_send_timeout_bounds_a_send() -> None:
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        task = App(f"127.0.0.1:{unused.getsockname()[1]}", send_timeout="50ms").task(add)
        started = time.monotonic()
        for send in (lambda: task.send(1, 2), lambda: asyncio.run(task.asend(1, 2))):
            with pytest.raises(BrokerUnavailable):
                send()

    assert time.monotonic() - started < 10


def test_client_accepts_a_task_object_a_uuid_and_a_past_delay(tq_app) -> None:
    tq_app.client.submit_task(Task("f", task_id=UUID(int=1), delay=timedelta(seconds=-1)))

    assert tq_app.client.get_task(UUID(int=1)).status == "pending"
    with pytest.raises(BadRequest, match="both a Task and"):
        tq_app.client.submit_task(Task("f"), queue="mail")


def test_every_way_to_send_builds_the_same_task(app, tq_app) -> None:
    sender = app.task(add, timeout=7, retry=[1, 2]).options(queue="q", priority=9, max_retries=1, delay="1h")

    async def send_async():
        sent = [await sender.asend(1, 2), *await sender.asend_many([(1, 2)])]
        await tq_app.aclose()
        return sent

    handles = [sender.send(1, 2), sender.send(1, 2), *sender.send_many([(1, 2), [1, 2]])]
    handles += [*app.submit_many([sender.prepare(1, 2)]), *asyncio.run(send_async())]

    tasks = [tq_app.client.get_task(each.id, with_payload=True) for each in handles]
    assert len(set(handles)) == 7
    assert {(each.queue, each.priority, each.max_retries, each.status, each.payload) for each in tasks} == {
        ("q", 9, 1, "scheduled", b"\x92\x92\x01\x02\x80")
    }


def test_a_valid_call_does_not_excuse_a_later_invalid_one(app, tq_app) -> None:
    task = app.task(add)
    task.send(1, b=2)
    task.send(1, 2)

    for args, kwargs in [((1,), {"a": 2}), ((1,), {}), ((1, 2), {"b": 2})]:
        with pytest.raises(BadRequest, match="argument"):
            task.send(*args, **kwargs)


def test_a_reused_sender_reads_the_clock_and_its_metadata_again(app, tq_app) -> None:
    metadata = {"n": "1"}
    expiring, labelled = app.task(add, expires="1h"), app.task("labelled")(add).options(metadata=metadata)
    first = expiring.send(1, 2).info().expires_at
    labelled.send(1, 2)

    tq_app.advance("10m")
    metadata["n"] = "2"

    assert expiring.send(1, 2).info().expires_at - first == timedelta(minutes=10)
    assert labelled.send(1, 2).info().metadata == {"n": "2"}


def test_a_raw_handler_takes_its_payload_by_position_or_keyword(app, tq_app) -> None:
    upper = app.handler("upper")(lambda payload: payload.upper())
    handles = [upper.send(bytearray(b"a")), upper.send(payload=b"b")]
    tq_app.drain()

    assert [each.result(5) for each in handles] == [b"A", b"B"]
    with pytest.raises(BadRequest, match="must be bytes"):
        upper.send("text")


def test_a_padded_queue_is_logged(app, tq_app, caplog) -> None:
    app.task(add).options(queue="mail ").send_many([(1, 2), (3, 4)])

    assert "the queue 'mail '" in caplog.text


def test_a_task_that_wraps_another_task_sends_itself(app, tq_app) -> None:
    inner = app.task("inner")(lambda a, b: a + b)
    inner.send(1, 2)
    app.task("outer")(supplying(10)(inner)).send(2)

    assert [(sent.task_type, sent.result) for sent in tq_app.drain()] == [("inner", 3), ("outer", 12)]


def test_a_parameter_may_be_named_self(app, tq_app) -> None:
    task = app.task("link")(lambda other, self: self)
    handles = [task.send(1, self=2), *app.submit_many([task.prepare(1, self=3)])]
    tq_app.drain()

    assert [each.result(5) for each in handles] + [task(1, self=4)] == [2, 3, 4]
