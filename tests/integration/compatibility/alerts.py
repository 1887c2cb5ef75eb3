"""Writes posted alerts, which need time to pass, and the waits for a large and for a deleted result."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from unittest.mock import patch

from msgpack import packb

import tq
from tests.integration.compatibility.application import task_id
from tests.integration.compatibility.broker import RECORDED_AT_MS, serving
from tests.integration.compatibility.remote_worker import remote_worker
from tests.support.receivers import HttpReceiver, receiving
from tests.support.waiting import async_wait_until
from tq.broker.engine.reporting.alerts.alert_list import SURVEY_MS
from tq.broker.machine.workflows.awaited_tasks import COPIED_BYTES_MAX
from tq.broker.notifier import monitor
from tq.broker.notifier.ledger import QUIET_MS
from tq.clock import ManualClock
from tq.testing.app_under_test import AppUnderTest

ALERTS = "alerts"
REPORT = "x" * (COPIED_BYTES_MAX + 1)
PARKED, JAMMED = ("default", "tasks_exhausted"), ("default", "new_dead_letters")
"""The namespace and name of an alert that has begun, and of one that has also ended.

From 0.12.0, the second has then begun again, and the receiver has refused that.
"""
REFUSAL = b"HTTP/1.1 500 Internal Server Error\r\nContent-Length: 0\r\n\r\n"


@asynccontextmanager
async def posting(data_dir: Path, clock: ManualClock) -> AsyncIterator[tuple[str, HttpReceiver]]:
    """Run a broker that posts its alerts at once. Yield its address and their receiver."""
    with receiving() as receiver, patch.multiple(monitor, EVALUATE_S=0.02, POLL_S=0.02):
        async with serving(data_dir, clock, webhook_url=receiver.url) as at:
            yield at["tcp"], receiver


async def until_posted(receiver: HttpReceiver, clock: ManualClock, *change: str) -> None:
    """Wait until the receiver has a change with these first fields. For an end, advance the clock."""

    def is_posted() -> bool:
        has_arrived = any(each[: len(change)] == change for each in receiver.accepted())
        if not has_arrived and change[0] == "ended":
            clock.advance(QUIET_MS // 4)
        return has_arrived

    await async_wait_until(is_posted, every=0.05)


@contextmanager
def library(address: str, clock: ManualClock) -> Iterator[tuple[tq.App, AppUnderTest]]:
    """Yield an App whose `read` waits for another task's result, and its worker."""
    app, worker = tq.App(address), remote_worker(address, clock)

    @app.task(name="write")
    def write() -> str:
        return REPORT

    @app.task(name="jam", max_retries=0)
    def jam() -> None:
        raise ValueError("the paper is jammed")

    @app.task(name="read")
    def read(report_id: str) -> int:
        context = tq.current()
        context.step("open", int)
        report = context.wait_for_result("report", report_id)
        context.wait_for_signal("close")
        return len(report)

    worker.serve(app)
    try:
        yield app, worker
    finally:
        worker.close()
        app.close()


def start_reading(address: str, clock: ManualClock) -> None:
    """Leave a task that shares a large result, one that is parked without its result, and a dead letter."""
    with library(address, clock) as (app, worker):
        for name in ("write", "jam"):
            app.client.submit_task(name, packb([[], {}]), task_id=task_id(ALERTS, name), max_retries=0)
        for name, awaited in (("sharing", "write"), ("refused", "missing")):
            payload = packb([[task_id(ALERTS, awaited)], {}])
            app.client.submit_task("read", payload, task_id=task_id(ALERTS, name))
        worker.drain()


def jam_again(address: str, clock: ManualClock) -> None:
    with library(address, clock) as (app, worker):
        app.client.submit_task("jam", packb([[], {}]), max_retries=0)
        worker.drain()


async def write_alerts(directory: Path) -> None:
    clock = ManualClock(RECORDED_AT_MS - 10 * QUIET_MS)
    async with posting(directory, clock) as (address, receiver), tq.AsyncClient(address) as client:
        await asyncio.to_thread(start_reading, address, clock)
        clock.advance(SURVEY_MS)
        for alert in (PARKED, JAMMED):
            await until_posted(receiver, clock, "began", *alert)
        await client.purge(status="dead_letter")
        await until_posted(receiver, clock, "ended", *JAMMED)
        receiver.reply = REFUSAL
        await asyncio.to_thread(jam_again, address, clock)
        clock.advance(SURVEY_MS)
        await async_wait_until(lambda: receiver.requests[-1].reply == REFUSAL)
    assert clock.now_ms() <= RECORDED_AT_MS
