"""Under `tq_app`, `astream` gives the values that are stored while it waits to run the due tasks."""

import asyncio

import pytest

from tests.support.waiting import DEADLINE_S
from tq import App, current

app = App()


@app.task
def talk():
    current().emit("first")
    current().wait_for_signal("go")
    current().emit("second")


@pytest.fixture(autouse=True)
async def closing(tq_app):
    yield
    await tq_app.aclose()


def delay_drains(monkeypatch, seconds):
    for name in ("TIMEOUT_FIRST_S", "OTHERS_FIRST_S"):
        monkeypatch.setattr(f"tq.testing.inline.{name}", seconds)


@pytest.mark.parametrize("start", [lambda read: read, asyncio.ensure_future], ids=["test", "background"])
async def test_a_stored_value_is_not_withheld(tq_app, monkeypatch, start):
    delay_drains(monkeypatch, 10 * DEADLINE_S)
    handle = await talk.asend()
    await tq_app.adrain()

    async with asyncio.timeout(DEADLINE_S):
        assert await start(anext(handle.astream())) == "first"


@pytest.mark.parametrize("has_begun", [False, True])
async def test_a_reader_that_has_to_drain_gets_each_value_once(tq_app, monkeypatch, has_begun):
    delay_drains(monkeypatch, 0.05)
    handle = await talk.asend()
    if has_begun:
        await tq_app.adrain()
    await handle.asignal("go")

    async with asyncio.timeout(DEADLINE_S):
        assert [value async for value in handle.astream()] == ["first", "second"]


async def test_a_short_timeout_runs_no_task(tq_app):
    handle = await talk.asend()

    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.05):
            await anext(handle.astream())

    assert await handle.astatus() == "pending"
