"""Tests that wait for a result, or freeze time, under `tq_app`."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime

import freezegun
import pytest

from tests.support.waiting import DEADLINE_S, wait_until
from tq import App, TaskFailed, current, group
from tq.testing import inline

app = App("nowhere.invalid:1")


@app.task
def add(a: int, b: int) -> int:
    return a + b


@app.task
def count(to: int) -> None:
    for number in range(to):
        current().emit(number)


@app.task(max_retries=0)
def broken() -> None:
    raise ValueError("broken")


@app.task
def year() -> int:
    return datetime.now(UTC).year


@app.task
async def durable_year() -> int:
    await asyncio.sleep(0.001)
    await current().asleep("pause", "1h")
    return await current().astep("read", lambda: datetime.now(UTC).year)


@pytest.fixture
def thread():
    with ThreadPoolExecutor(1) as executor:
        yield executor


def test_a_wait_runs_the_due_tasks(tq_app, caplog):
    assert add.send(1, 1).result() == 2
    assert group(add.s(1, 2), add.s(3, 4)).send().result() == [3, 7]
    assert list(count.send(2).stream()) == [0, 1]
    with pytest.raises(TaskFailed, match="broken"):
        broken.send().result()
    assert "tq_app.finish" not in caplog.text


async def test_the_waits_of_an_async_test_run_the_due_tasks(tq_app, caplog, monkeypatch):
    monkeypatch.setattr(inline, "OTHERS_FIRST_S", 0.01)
    monkeypatch.setattr(inline, "TIMEOUT_FIRST_S", 0.01)  # this suite puts every async test inside a timeout

    assert await (await add.asend(1, 1)).aresult() == 2
    assert await asyncio.gather(*(add.send(1, b).aresult() for b in (2, 3))) == [3, 4]
    assert [item async for item in count.send(2).astream()] == [0, 1]
    assert add.send(2, 3).result() == 5
    assert "tq_app.finish" not in caplog.text
    await tq_app.aclose()


def test_a_wait_for_a_task_that_has_ended_runs_nothing(tq_app):
    first = add.send(1, 1)
    tq_app.drain()
    second = add.send(2, 2)

    assert (first.result(), second.status()) == (2, "pending")


def test_a_wait_with_a_timeout_runs_nothing(tq_app):
    with pytest.raises(TimeoutError):
        add.send(1, 1).result(timeout=0.01)


async def test_an_async_wait_leaves_the_drain_to_the_test_and_can_time_out(tq_app, monkeypatch):
    monkeypatch.setattr(inline, "OTHERS_FIRST_S", DEADLINE_S)
    handle = add.send(1, 1)
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.05):
            await handle.aresult()

    waiting = asyncio.create_task(handle.aresult())
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(handle.aresult(), 0.05)

    assert len(await tq_app.adrain()) == 1
    assert await waiting == 2
    await tq_app.aclose()


async def test_an_async_wait_inside_a_timeout_runs_nothing(tq_app, monkeypatch):
    monkeypatch.setattr(inline, "OTHERS_FIRST_S", 0)
    handle = add.send(1, 1)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(handle.aresult(), 0.2)

    assert handle.status() == "pending"
    await tq_app.aclose()


def test_a_wait_that_needs_time_to_pass_warns_and_goes_on(tq_app, thread, caplog):
    def rescue():
        wait_until(lambda: "tq_app.finish" in caplog.text)
        tq_app.advance("1h")
        return tq_app.drain()

    handle = add.options(delay="1h").send(1, 1)
    rescued = thread.submit(rescue)

    assert handle.result() == 2
    assert len(rescued.result()) == 1


def test_a_thread_waits_until_the_test_drains(tq_app, thread):
    handle = add.send(1, 1)
    waiting = thread.submit(handle.result)
    with pytest.raises(TimeoutError):
        waiting.result(0.05)

    assert len(tq_app.drain()) == 1
    assert waiting.result() == 2


def test_a_wait_leaves_the_tasks_to_a_thread_that_is_draining(tq_app, thread, caplog):
    own, has_started = App(), threading.Event()

    @own.task
    def hold() -> None:
        has_started.set()
        wait_until(lambda: "tq_app.finish" in caplog.text)

    hold.send()
    draining = thread.submit(tq_app.drain)
    assert has_started.wait(DEADLINE_S)

    assert add.send(1, 1).result() == 2
    assert len(draining.result()) == 2


def test_a_drain_in_a_thread_starts_after_that_of_a_wait(tq_app, thread):
    own, drains = App(), []

    @own.on_startup
    def start_another_drain() -> None:
        if not drains:
            drains.append(thread.submit(tq_app.drain))
            with pytest.raises(TimeoutError):
                drains[0].result(0.05)

    assert own.task(name="one")(lambda: 1).send().result() == 1
    assert drains[0].result() == []


def test_tasks_run_and_see_the_time_that_freezegun_has_frozen(tq_app):
    with freezegun.freeze_time("2020-01-01"):
        assert year.send().result() == 2020
        assert tq_app.finish(durable_year.send()) == 2020


@pytest.fixture
def frozen():
    with freezegun.freeze_time("2020-01-01"):
        yield


def test_time_may_be_frozen_before_the_broker_starts(frozen, tq_app):
    assert tq_app.finish(year.send()) == 2020


def test_a_timeout_fires_although_time_is_frozen_and_says_what_to_do(tq_app):
    with freezegun.freeze_time("2020-01-01"):
        handle = add.send(1, 1)
        with pytest.raises(TimeoutError, match="tq_app.finish"):
            handle.result(timeout=0.01)
        tq_app.drain()
        assert handle.result(timeout=DEADLINE_S) == 2
        with pytest.raises(TimeoutError):
            add.options(delay="1h").send(1, 1).ask("anything", timeout=0.01)
