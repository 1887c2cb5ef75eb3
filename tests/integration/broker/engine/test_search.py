"""Searching tasks, and arguments in lists."""

import asyncio
from itertools import count

import msgpack
import pytest

from tests.integration.broker.engine.failing import fail
from tests.integration.broker.engine.harness import running_engine, spec
from tq.broker.engine.queries import arguments, scan, throttle
from tq.errors import BadRequest, BrokerUnavailable
from tq.messages import CancelMany, ForgetMany, Import, ListTasks, SearchTasks
from tq.model.ids import new_id
from tq.model.task import COMPLETED, DEAD_LETTER, IN_PROGRESS, PENDING, EndedTask


def call(*args, **kwargs):
    return msgpack.packb([args, kwargs])


async def pages(engine, **filters):
    found = [await engine.call(SearchTasks(**filters))]
    while found[-1].next_cursor:
        found.append(await engine.call(SearchTasks(**filters, cursor=found[-1].next_cursor)))
    return found


async def matches(engine, **filters):
    return [task.task_id for page in await pages(engine, **filters) for task in page.tasks]


@pytest.fixture
def short_steps(monkeypatch):
    monkeypatch.setattr(scan, "INDEX_ROWS", 4)
    monkeypatch.setattr(scan, "THROTTLED_ROWS_MAX", 8)


@pytest.mark.parametrize(
    ("filters", "expected"),
    [
        ({}, "dead running large json receipt"),
        ({"text": "4017"}, "dead json receipt"),
        ({"text": "SEND_rec"}, "receipt"),
        ({"text": "acme"}, "json receipt"),
        ({"text": ".*"}, ""),
        ({"text": "c:\\größe"}, "json"),
        ({"task_type": "Receipt"}, "receipt"),
        ({"task_type": "rep", "state": IN_PROGRESS}, "running"),
        ({"task_type": "receipt", "state": IN_PROGRESS}, ""),
        ({"argument": 'currency="EUR"'}, "receipt"),
        ({"argument": "currency=EU"}, ""),
        ({"argument": "acme"}, ""),
        ({"argument": "needle"}, "large"),
        ({"argument": "eur", "text": "tenant"}, "receipt"),
        ({"metadata": "tenant"}, "json receipt"),
        ({"metadata": "tenant=acme"}, "receipt"),
        ({"text": "4017", "state": DEAD_LETTER}, "dead"),
        ({"text": "4017", "state": PENDING, "queue": "mail"}, "receipt"),
    ],
)
async def test_a_task_must_match_every_filter(filters, expected, engine):
    specs = {
        "receipt": spec(
            "shop.send_receipt", call(4017, currency="EUR"), queue="mail", metadata={"tenant": "acme"}
        ),
        "json": spec("sync", '{"id": 14017, "path": "C:\\\\Größe"}'.encode(), metadata={"tenant": "acme2"}),
        "large": spec("upload", call("needle", b"\xff" * 100_000)),
        "running": spec("report", b""),
    }
    dead = spec("charge", b"order 4017")

    await engine.submit(*specs.values())
    await (await engine.worker(types=("report",))).delivered(1)
    await fail(engine, dead)

    assert await matches(engine, **filters) == [
        (specs | {"dead": dead})[name].task_id for name in expected.split()
    ]


@pytest.mark.usefixtures("short_steps")
async def test_requests_are_bounded_and_resume_while_tasks_change(engine):
    ids = await engine.submit(*(spec(payload=b"hit" if n < 10 else b"miss") for n in range(30)))
    first = await engine.call(SearchTasks("hit"))
    assert (first.tasks, first.scanned) == ((), 8)

    await engine.call(CancelMany(tuple(ids[:5])))
    await engine.call(ForgetMany((ids[0],)))
    await engine.submit(spec(payload=b"hit"))
    found, cursor = [], first.next_cursor
    while cursor:
        page = await engine.call(SearchTasks("hit", limit=3, cursor=cursor))
        assert len(page.tasks) <= 3
        found += [task.task_id for task in page.tasks]
        cursor = page.next_cursor
    assert found == ids[9:0:-1]


async def test_a_slow_request_replies_with_a_cursor(monkeypatch, engine):
    monkeypatch.setattr(scan, "STEP_NS_MAX", 0)
    monkeypatch.setattr(scan, "REQUEST_MS_MAX", 0)

    await engine.submit(spec(), spec(), spec())

    assert [page.scanned for page in await pages(engine, text="absent")] == [1, 1, 1]


@pytest.mark.usefixtures("short_steps")
async def test_a_time_range_skips_newer_and_older_tasks(engine):
    start_ms, ids = engine.clock.now_ms(), []
    for _ in range(100):
        ids += await engine.submit(spec())
        engine.clock.advance(1)
    for first, last in ((0, 1), (40, 43), (97, 200)):
        found = await pages(engine, since_ms=start_ms + first, until_ms=start_ms + last)
        assert [task.task_id for page in found for task in page.tasks] == ids[first:last][::-1]
        assert sum(page.scanned for page in found) <= 8


@pytest.mark.usefixtures("short_steps")
async def test_a_time_range_finds_tasks_around_imported_ones(engine):
    now_ms = engine.clock.now_ms()
    recent = await engine.submit(*(spec() for _ in range(10)))
    old = EndedTask(new_id(), "echo", COMPLETED, created_ms=now_ms - 9_000, ended_ms=now_ms - 8_000)
    await engine.call(Import((old,)))
    recent += await engine.submit(*(spec() for _ in range(10)))

    assert await matches(engine, since_ms=now_ms) == recent[::-1]
    assert await matches(engine, until_ms=now_ms) == [old.task_id]


async def test_an_empty_time_range_is_rejected():
    with pytest.raises(BadRequest, match="since must be earlier than until"):
        async with running_engine() as engine:
            await engine.call(SearchTasks(since_ms=5, until_ms=5))


async def test_excess_searches_are_refused_and_shutdown_ends_the_others(engine):
    await engine.submit(spec())
    replies = [engine.begin(SearchTasks()) for _ in range(scan.SEARCHES_MAX + 1)]
    with pytest.raises(BrokerUnavailable, match="searches are already running"):
        await replies.pop()
    await engine.backend.stop()
    for error in await asyncio.gather(*replies, return_exceptions=True):
        assert "stopping" in error.text


def test_the_pause_grows_with_the_load_and_ends_with_it():
    class ImmediateReads:
        def call(self, job, done, requester):
            done(job())

    limiter = throttle.ReadThrottle(ImmediateReads(), count(step=1_000_000).__next__)
    limiter.call(lambda: None, lambda result: None)
    longest_s = throttle.PAUSE_FACTOR_MAX / 1000
    assert limiter.pause_s == 0
    limiter.count_changes(throttle.BUSY_CHANGES_PER_SECOND // 2)
    assert limiter.pause_s == pytest.approx(longest_s / 2)
    limiter.count_changes(1_000_000)
    limiter.sample()
    assert limiter.pause_s == pytest.approx(longest_s)
    limiter.sample()
    assert limiter.pause_s == 0


@pytest.mark.parametrize(
    ("payload", "summary"),
    [
        (call(4017, [1.5, None], to={"a": True}), '4017, [1.5, null], to={"a": true}'),
        (b'{"args": [1], "kwargs": {"b": "c"}}', '1, b="c"'),
        (b"two\nlines", "two lines"),
        (call("\x1b[2J"), '"\\x1b[2J"'),
        (b"x" * 500, "x" * 199 + "…"),
        (b"\xc1\x00", "(2 bytes)"),
        (b"", ""),
    ],
)
async def test_lists_and_searches_summarize_arguments(engine, payload, summary):
    await fail(engine, spec(payload=payload))
    await engine.submit(spec("other", payload))
    for request in (ListTasks(with_arguments=True), SearchTasks()):
        assert [task.arguments for task in (await engine.call(request)).tasks] == [summary] * 2
    assert [task.arguments for task in (await engine.call(ListTasks())).tasks] == [""] * 2


async def test_a_page_stops_decoding_and_then_reading_at_its_budget(monkeypatch, engine):
    monkeypatch.setattr(arguments, "PAGE_DECODED_BYTES_MAX", 5)
    monkeypatch.setattr(arguments, "PAGE_READ_BYTES_MAX", 10)

    await engine.submit(*(spec(payload=b"hello") for _ in range(3)))

    assert [task.arguments for task in (await engine.call(ListTasks(with_arguments=True))).tasks] == [
        "hello",
        "(5 bytes)",
        "…",
    ]


@pytest.mark.parametrize("text", ["order_id=01234567", "Customer.id=7", "order_id='01234567'"])
async def test_a_text_finds_what_the_filter_by_argument_finds(engine, text):
    payloads = call(order_id="01234567", Customer={"id": 7}), call(order_id="1234567", Customer={"id": 70})
    wanted, _ = await engine.submit(*(spec(payload=each) for each in payloads))

    assert await matches(engine, text=text) == [wanted]
