"""The alerts that each release has saved are posted once. `alerts` describes the directory."""

import asyncio
from pathlib import Path

import pytest

from tests.integration.compatibility.alerts import (
    ALERTS,
    JAMMED,
    PARKED,
    REPORT,
    library,
    posting,
    until_posted,
)
from tests.integration.compatibility.application import task_id
from tests.integration.compatibility.broker import (
    RECORDED_AT_MS,
    serving,
)
from tests.integration.compatibility.recordings import recorded_since
from tests.support.waiting import DEADLINE_S
from tq import AsyncClient
from tq.clock import ManualClock

pytestmark = pytest.mark.anyio
since_0_11_0 = pytest.mark.parametrize("release", recorded_since("0.11.0"))
since_0_12_0 = pytest.mark.parametrize("release", recorded_since("0.12.0"))


@since_0_11_0
async def test_a_shared_result_is_read_and_a_posted_alert_ends_without_beginning_again(
    recorded: Path, release: str
) -> None:
    def act() -> None:
        with library(address, clock) as (app, worker):
            assert app.client.purge(status="completed", task_type="write") == 0
            sharing, refused = (app.handle(task_id(ALERTS, name)) for name in ("sharing", "refused"))
            assert "waits for a task that does not exist" in refused.info().state_reason
            refused.cancel()
            sharing.signal("close")
            worker.drain()
            assert sharing.result(DEADLINE_S) == len(REPORT)

    subject = "read" if release in recorded_since("0.12.0") else ""  # 0.11.0 had one alert for all types
    clock = ManualClock(RECORDED_AT_MS)
    async with posting(recorded / ALERTS, clock) as (address, receiver):
        await asyncio.to_thread(act)
        await until_posted(receiver, clock, "ended", *PARKED, subject)

    assert ("began", *PARKED, subject) not in receiver.accepted()


@since_0_12_0
async def test_an_alert_that_was_refused_is_posted_although_its_cause_has_gone(recorded: Path) -> None:
    clock = ManualClock(RECORDED_AT_MS)
    async with serving(recorded / ALERTS, clock) as at, AsyncClient(at["tcp"]) as client:
        assert await client.purge(status="dead_letter") == 1

    async with posting(recorded / ALERTS, clock) as (_, receiver):
        await until_posted(receiver, clock, "began", *JAMMED)
