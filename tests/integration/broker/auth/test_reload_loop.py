"""The reload loop survives errors and loses no reload request."""

import asyncio
import json
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from io import StringIO

import pytest

from tests.support.waiting import DEADLINE_S, async_wait_until
from tq.broker.reload import reload_when_asked
from tq.config import BrokerConfig, ConfigProblems, Problem
from tq.telemetry import logs


@pytest.mark.parametrize(
    ("error", "event"),
    [
        (ConfigProblems([Problem("f", 1, 1, "a.b", "is wrong", "put it right")]), "reload_refused"),
        (RuntimeError("a defect"), "reload_failed"),
    ],
)
async def test_failed_reload_is_logged_and_the_next_one_runs(error: Exception, event: str) -> None:
    out = StringIO()
    logs.configure("info", "json", out)
    requested, used = asyncio.Event(), list[BrokerConfig]()
    errors = [error]

    def load() -> BrokerConfig:
        if errors:
            raise errors.pop()
        return BrokerConfig()

    async with reloading(requested, load, used.append):
        requested.set()
        await async_wait_until(lambda: event in out.getvalue())
        requested.set()
        await async_wait_until(lambda: len(used) == 1)
    assert [json.loads(line)["event"] for line in out.getvalue().splitlines()] == [event, "reloaded"]


async def test_reload_requested_during_a_reload_runs_afterwards() -> None:
    logs.configure("critical", "json", StringIO())
    requested, used, proceed = asyncio.Event(), list[BrokerConfig](), threading.Event()
    begun: list[None] = []

    def load() -> BrokerConfig:
        begun.append(None)
        assert proceed.wait(DEADLINE_S)
        return BrokerConfig()

    async with reloading(requested, load, used.append):
        requested.set()
        await async_wait_until(lambda: len(begun) == 1)
        for _ in range(3):
            requested.set()
        proceed.set()
        await async_wait_until(lambda: len(used) == 2)
        assert not requested.is_set()


@asynccontextmanager
async def reloading(
    requested: asyncio.Event, load: Callable[[], BrokerConfig], used: Callable[[BrokerConfig], None]
) -> AsyncIterator[None]:
    """Run the reload loop for the duration of the block."""

    async def use(config: BrokerConfig) -> None:
        used(config)

    task = asyncio.ensure_future(reload_when_asked(requested, BrokerConfig(), load, use))
    try:
        yield
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
