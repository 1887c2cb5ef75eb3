"""Pauses and breakers on real workers, judged by the log of the vendor that they call.

The broker's clock moves only when the test says so.
"""

import asyncio
from contextlib import asynccontextmanager

import httpx
import pytest

from tests.integration.worker.harness import worker_of_broker
from tests.support.logged import logged
from tests.support.waiting import DEADLINE_S, async_wait_until
from tq import App, Breaker, Concurrency, Rate, Snooze
from tq.testing.memory_broker import MemoryBroker

WORKERS, SLOTS = 2, 3
RUNNING = WORKERS * SLOTS


class Vendor:
    """An HTTP server that logs the status of each call. It answers none until `is_answering` is set."""

    def __init__(self, status):
        self.status, self.log, self.is_answering = status, [], asyncio.Event()

    async def answer(self, reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        self.log.append(status := self.status)
        await self.is_answering.wait()
        writer.write(b"HTTP/1.1 %d X\r\nretry-after: 20\r\nconnection: close\r\n\r\n" % status)
        writer.close()


@pytest.fixture
def broker():
    with MemoryBroker() as broker:
        yield broker


@pytest.fixture
async def app(broker):
    app = App(broker.address)
    yield app
    await app.aclose()
    app.close()


@asynccontextmanager
async def calling(app, broker, vendor, count, *, pause="llm", **options):
    """Send `count` tasks, and yield once each slot of two workers waits for the vendor."""
    async with await asyncio.start_server(vendor.answer, "127.0.0.1", 0) as server:
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        with httpx.Client(trust_env=False, verify=False, timeout=DEADLINE_S) as http:  # noqa: S501  no TLS

            @app.task(**options)
            def call() -> None:
                reply = http.get(url)
                if reply.status_code == 429:
                    raise Snooze(reply.headers["retry-after"] + "s", pause=pause)
                reply.raise_for_status()

            call.send_many([()] * count)
            async with (
                worker_of_broker(app, broker.address, concurrency=SLOTS),
                worker_of_broker(app, broker.address, concurrency=SLOTS),
            ):
                await async_wait_until(lambda: len(vendor.log) == RUNNING)
                vendor.is_answering.set()
                yield


async def settled(app):
    """Wait until no task has a lease, so that none can call before the clock moves. Return the counts."""
    await async_wait_until(lambda: not app.client.stats().in_progress_count)
    return app.client.stats()


@pytest.mark.parametrize(
    "options",
    [
        {"rate": Rate("1000/s", name="llm", burst=100)},
        {"concurrency": Concurrency(50, name="llm")},
        {"pause": True},
    ],
    ids=["rate", "concurrency", "task type"],
)
async def test_after_a_429_only_running_calls_arrive_until_the_pause_ends(app, broker, options):
    vendor = Vendor(429)
    async with calling(app, broker, vendor, 30, **options):
        await settled(app)
        vendor.status = 200
        broker.advance("19.9s")
        await settled(app)
        assert vendor.log == [429] * RUNNING

        broker.advance("0.1s")
        assert (await settled(app)).completed_count == 30


async def test_an_outage_gets_one_probe_per_cooldown_and_makes_no_dead_letter(app, broker):
    vendor = Vendor(503)
    async with calling(app, broker, vendor, 100, breaker=Breaker(1, "2s"), max_retries=1):
        await settled(app)
        for probes in range(1, 7):
            broker.advance("2s")
            await settled(app)
            assert vendor.log == [503] * (RUNNING + probes)

        vendor.status = 200
        broker.advance("2s")
        assert (await settled(app)).completed_count == 100


async def test_items_that_wait_for_their_batch_go_back_when_another_pauses_their_key(app, broker):
    batches = []

    @app.batch(size=2, wait="1h", rate=Rate("1000/s", name="llm", burst=100))
    async def index(numbers):
        batches.append(numbers)
        raise Snooze("1m", pause="llm")

    handles = index.send_many([(number,) for number in range(3)])
    async with worker_of_broker(app, broker.address):
        await async_wait_until(lambda: bool(batches))
        await settled(app)

    assert batches == [[0, 1]]
    assert "paused by a task" in handles[2].info().state_reason


async def test_worker_logs_a_pause_that_names_no_limit(app, broker):
    with logged("error") as log:
        async with calling(
            app, broker, vendor := Vendor(429), 30, pause="lmm", concurrency=Concurrency(50, name="llm")
        ):
            await async_wait_until(lambda: bool(log.lines("unknown_limit")))
            await settled(app)

    assert vendor.log == [429] * RUNNING
