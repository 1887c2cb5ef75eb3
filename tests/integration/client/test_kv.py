"""`client.kv` and `client.topics` against a real broker in this process."""

import asyncio
import os
import queue
import threading
import warnings
from concurrent.futures import ThreadPoolExecutor
from itertools import cycle
from uuid import uuid4

import pytest

from tests.support.waiting import DEADLINE_S, wait_until
from tq import AsyncClient, BadRequest, BrokerUnavailable, Client, PayloadTooLarge, QueueFull
from tq.broker.engine import subscriptions
from tq.broker.service import Service
from tq.client.sync import watches as sync_stream
from tq.client.sync import writer as sync_writer
from tq.errors import PermissionDenied, RateLimited
from tq.messages import Ping
from tq.model.limits import PAYLOAD_BYTES_MAX, TOPIC_PAYLOAD_BYTES_MAX
from tq.testing.memory_broker import MemoryBroker


@pytest.fixture(scope="module")
def broker():
    with MemoryBroker() as running:
        yield running


@pytest.fixture
def client(broker):
    with Client(broker.address) as connected:
        yield connected


@pytest.fixture
def key():
    return str(uuid4())


def take(stream, count):
    return [tuple(stream.get(DEADLINE_S)) for _ in range(count)]


def test_put_counts_distinct_fields_and_respects_seals(client, key):
    assert client.kv.put(key, b"1", field="a") == (True, 1)
    assert client.kv.put(key, b"2", field="a", seal=True) == (True, 1)
    assert client.kv.put(key, b"", field="b") == (True, 2)
    assert client.kv.put(key, b"3", field="a") == (False, 2)

    assert [(item.field, item.value, item.sealed) for item in client.kv.items(key)] == [
        ("a", b"2", True),
        ("b", b"", False),
    ]
    assert (client.kv.get(key), client.kv.get(key, field="b"), client.kv.count(key)) == (None, b"", 2)
    client.kv.delete(key, field="a")
    assert client.kv.count(key) == 1
    client.kv.delete(key)
    assert (client.kv.items(key), client.kv.count(key)) == ([], 0)


def test_items_are_read_across_pages_of_keys_and_bytes(client, key):
    keys = [f"{key}/{number}" for number in range(1_100)]
    for each in keys:
        client.kv.put_nowait(each, each.encode())
    values = [bytes([number]) * size for number, size in enumerate((700_000, PAYLOAD_BYTES_MAX, 700_000))]
    for number, value in enumerate(values):
        client.kv.put(key, value, field=str(number))

    found = client.kv.items([keys[0], key, "missing", *keys[1:]])

    assert [item.value for item in found] == [
        keys[0].encode(),
        *values,
        *(each.encode() for each in keys[1:]),
    ]


@pytest.mark.parametrize(
    ("call", "error", "text"),
    [
        (lambda client: client.kv.put("", b""), BadRequest, "key"),
        (lambda client: client.kv.put_nowait("k", "text"), BadRequest, "value"),
        (lambda client: client.kv.put("k", b"", field="f" * 1001), BadRequest, "field"),
        (lambda client: client.kv.put("k", b"", ttl=0), BadRequest, "ttl"),
        (lambda client: client.kv.put("k", bytes(PAYLOAD_BYTES_MAX + 1)), PayloadTooLarge, "value"),
        (lambda client: client.kv.watch(["a\n"]), BadRequest, "control"),
        (lambda client: client.topics.subscribe([7]), BadRequest, "topics"),
        (
            lambda client: client.topics.publish("t", bytes(TOPIC_PAYLOAD_BYTES_MAX + 1)),
            PayloadTooLarge,
            "payl",
        ),
    ],
)
def test_invalid_input_is_named(client, call, error, text):
    with pytest.raises(error, match=text):
        call(client)


def test_watch_delivers_current_fields_then_changes_deletions_and_expiry(broker, client, key):
    client.kv.put(key, b"old", field="a")
    large = b"x" * 100_000
    with client.kv.watch(key) as watch:
        assert watch.get(0) == (key, "a", b"old")
        client.kv.put(key, b"1", field="b", ttl="1h")
        client.kv.put(key, large, field="a")
        assert take(watch, 2) == [(key, "b", b"1"), (key, "a", large)]
        broker.advance("1h")
        assert client.kv.count(key) == 1
        client.kv.delete(key)
        assert take(watch, 2) == [(key, "b", None), (key, "a", None)]
        with pytest.raises(TimeoutError):
            watch.get(0)
    assert list(watch) == []


def test_watches_of_one_key_are_independent(client, key):
    first = client.kv.watch(key)
    client.kv.put(key, b"1")
    second = client.kv.watch([])
    second.add(key)
    first.remove(key)
    client.kv.put(key, b"2")

    assert take(second, 2) == [(key, "", b"1"), (key, "", b"2")]
    client.close()
    assert list(first) == [(key, "", b"1")]


def test_callback_may_call_the_client_and_may_raise(client, key):
    seen = queue.SimpleQueue()

    def on_change(change):
        watch.add(key + "/next")
        client.kv.put(key + "/next", b"", seal=True)
        seen.put(change.key)
        if change.key == key:
            raise RuntimeError

    watch = client.kv.watch(key, on_change)
    client.kv.put(key, b"")

    assert [seen.get(timeout=DEADLINE_S) for _ in range(2)] == [key, key + "/next"]


def test_threads_share_a_client(client, key):
    def member(number):
        with client.kv.watch(f"{key}/{number}") as watch:
            client.kv.put_nowait(f"{key}/{number}", b"done")
            assert watch.get(DEADLINE_S).value == b"done"
        return client.kv.put(key, b"", field=str(number), seal=True).field_count

    with ThreadPoolExecutor(8) as pool:
        assert sorted(pool.map(member, range(64))) == list(range(1, 65))


def test_background_writes_keep_their_order_and_are_sent_by_close(broker, client, key):
    with Client(broker.address) as writer:
        futures = [writer.kv.put_nowait(key, b"%d" % number) for number in range(30)]
        assert writer.kv.get(key) == b"29"
        writer.kv.delete_nowait(key)
        writer.kv.put_nowait(key, b"last", field="f")

    assert {future.result(0) for future in futures} == {(True, 1)}
    assert [item.value for item in client.kv.items(key)] == [b"last"]


def test_without_a_broker_background_work_is_bounded_and_fails_at_its_deadline(monkeypatch):
    with MemoryBroker() as stopped:
        pass
    monkeypatch.setattr(sync_writer, "QUEUE_BYTES_MAX", 10_000)
    with Client(stopped.address, timeout=0.1) as client:
        future = client.kv.put_nowait("k", b"")
        with pytest.raises(QueueFull, match="flush"):
            client.kv.put_nowait("k", bytes(10_000))
        assert isinstance(future.exception(DEADLINE_S), BrokerUnavailable)
        with pytest.raises(BrokerUnavailable, match="not confirmed"):
            client.kv.watch("k")


def test_full_queue_keeps_final_states_and_the_newest_messages(client, key, monkeypatch):
    monkeypatch.setattr(sync_stream, "QUEUE_BYTES_MAX", 1_000)
    watch, subscription, done = client.kv.watch(key), client.topics.subscribe(key), threading.Event()
    client.topics.subscribe(key + "/done", lambda _: done.set())
    client.kv.put(key, b"once", field="early")
    for number in range(20):
        client.kv.put(key, b"%d" % number)
        client.topics.publish(key, b"%d" % number)
    client.topics.publish(key + "/done", b"")
    assert done.wait(DEADLINE_S)
    client.close()

    assert {change.field: change.value for change in watch} == {"early": b"once", "": b"19"}
    assert [message.payload for message in subscription] == [b"16", b"17", b"18", b"19"]
    assert watch.dropped > 0
    assert subscription.dropped == 16


def test_rejection_ends_only_the_stream_that_caused_it(client, key, monkeypatch):
    watch = client.kv.watch(key)
    monkeypatch.setattr(subscriptions.Subscriptions, "add", lambda *_: PermissionDenied("no"))

    with pytest.raises(PermissionDenied):
        client.topics.subscribe(key)

    client.kv.put(key, b"1")
    assert watch.get(DEADLINE_S).value == b"1"


def test_watch_and_background_writes_make_progress_at_the_rate_limit(broker, client, key, monkeypatch):
    handle, is_allowed = Service.handle, cycle((True, False))

    def throttled(service, caller, request, answer):
        if type(request) is Ping or next(is_allowed):
            handle(service, caller, request, answer)
        else:
            answer(RateLimited("one request at a time", retry_after_ms=1))

    monkeypatch.setattr(Service, "handle", throttled)
    keys = [f"{key}/{number}" for number in range(10)]
    for each in keys:
        client.kv.put_nowait(each, b"")
    client.kv.flush()

    assert [change[0] for change in take(client.kv.watch(keys), 10)] == keys


async def test_streams_end_with_an_error_if_their_runner_is_cancelled(broker, key):
    async with AsyncClient(broker.address) as client:
        watch = await client.kv.watch(key)
        next(task for task in asyncio.all_tasks() if task.get_name() == "tq-listener").cancel()
        with pytest.raises(BrokerUnavailable, match="stopped by CancelledError"):
            await watch.get(DEADLINE_S)
        await client.kv.put(key, b"1")
        assert (await (await client.kv.watch(key)).get(0)).value == b"1"


def test_messages_reach_only_current_subscribers_of_the_exact_name(broker, client, key):
    assert client.topics.publish(key, b"early") == 0
    with Client(broker.address) as other:
        own, others = client.topics.subscribe(key), other.topics.subscribe([key, key + ".*"])
        assert client.topics.publish(key + ".x", b"no") == 0
        assert client.topics.publish(key, b"1") == 2
        assert take(own, 1) == take(others, 1) == [(key, b"1")]
        own.close()
        wait_until(lambda: client.topics.publish(key, b"") == 1, every=0.05)
    wait_until(lambda: client.topics.publish(key, b"") == 0)


def test_forked_child_has_its_own_streams_and_leaves_the_parents_alone(client, key):
    watch = client.kv.watch(key)
    client.kv.put_nowait(key, b"parent").result(DEADLINE_S)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # forking with threads is the point
        pid = os.fork()
    if not pid:
        status = 1
        try:
            with pytest.raises(BadRequest, match="another process"):
                watch.get(0)
            watch.close()
            assert client.kv.watch(key).get(0).value == b"parent"
            client.kv.put_nowait(key, b"child")
            client.close()
            status = 0
        finally:
            os._exit(status)

    assert os.waitpid(pid, 0)[1] == 0
    assert take(watch, 2) == [(key, "", b"parent"), (key, "", b"child")]


async def test_async_client_has_the_same_interface(broker, key):
    async with AsyncClient(broker.address) as client:
        assert await client.kv.put_nowait(key, b"1") == (True, 1)
        watch, subscription = await client.kv.watch(key), await client.topics.subscribe(key)
        client.kv.put_nowait(key, b"2")
        await client.kv.delete(key)
        assert await client.topics.publish(key, b"m") == 1
        assert await subscription.get(DEADLINE_S) == (key, b"m")
    assert [change.value async for change in watch] == [b"1", b"2", None]
