"""The disk thread: ordering, callbacks, failures and shutdown."""

import asyncio
import threading
from types import SimpleNamespace

import pytest

from tests.support.waiting import wait_until
from tq.broker.replication.disk import run_on_disk
from tq.broker.storage.disk import DiskThread


@pytest.fixture
def errors() -> list[BaseException]:
    return []


@pytest.fixture
async def disk(errors):
    disk = DiskThread(asyncio.get_running_loop(), errors.append)
    disk.start()
    yield disk
    await disk.stop()


async def test_jobs_run_in_the_order_given_off_the_loop_and_answer_on_it(
    disk: DiskThread, errors: list[BaseException]
) -> None:
    here = threading.get_ident()
    ran: list[tuple[int, bool]] = []
    answered: list[tuple[int, bool]] = []
    last = asyncio.get_running_loop().create_future()

    def job(number: int) -> int:
        ran.append((number, threading.get_ident() == here))
        return number

    def done(result: object) -> None:
        assert isinstance(result, int)
        answered.append((result, threading.get_ident() == here))
        if result == 99:
            last.set_result(None)

    for number in range(100):
        disk.call(lambda number=number: job(number), done)
    await last

    assert ran == [(number, False) for number in range(100)]
    assert answered == [(number, True) for number in range(100)]
    assert errors == []


async def test_called_job_that_raises_hands_the_exception_to_done(
    disk: DiskThread, errors: list[BaseException]
) -> None:
    answer: asyncio.Future[object] = asyncio.get_running_loop().create_future()

    disk.call(lambda: 1 // 0, answer.set_result)

    assert isinstance(await answer, ZeroDivisionError)
    assert errors == []


async def test_an_exception_without_a_callback_is_fatal_and_later_jobs_run(
    disk: DiskThread, errors: list[BaseException]
) -> None:
    answer: asyncio.Future[object] = asyncio.get_running_loop().create_future()

    disk.run(lambda: 1 // 0)
    disk.call(lambda: "next", answer.set_result)

    assert await answer == "next"
    assert [type(error) for error in errors] == [ZeroDivisionError]


async def test_a_failing_callback_is_fatal_and_the_others_still_run(
    disk: DiskThread, errors: list[BaseException]
) -> None:
    answer: asyncio.Future[object] = asyncio.get_running_loop().create_future()

    def bad(result: object) -> None:
        raise LookupError

    disk.call(lambda: 1, bad)
    disk.call(lambda: 2, answer.set_result)

    assert await answer == 2
    assert [type(error) for error in errors] == [LookupError]


async def test_stop_drains_what_was_given_before_and_takes_no_more(
    disk: DiskThread, errors: list[BaseException]
) -> None:
    gate = threading.Event()
    ran: list[int] = []
    disk.run(lambda: gate.wait(60))
    for number in range(10):
        disk.call(lambda number=number: number, lambda result: ran.append(result))

    stopping = asyncio.ensure_future(disk.stop())
    gate.set()
    await stopping

    assert ran == list(range(10))
    with pytest.raises(RuntimeError, match="stopped"):
        disk.run(lambda: None)
    await disk.stop()


async def test_the_job_queue_is_bounded(
    disk: DiskThread, errors: list[BaseException], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tq.broker.storage.disk.JOBS_MAX", 3)

    gate, begun = threading.Event(), threading.Event()
    disk.run(lambda: (begun.set(), gate.wait(60)))
    assert begun.wait(60)
    for _ in range(3):
        disk.run(lambda: None)

    with pytest.raises(RuntimeError, match="3 disk jobs"):
        disk.run(lambda: None)
    gate.set()


async def test_stopping_a_thread_that_never_started_returns() -> None:
    await DiskThread(asyncio.get_running_loop(), lambda error: None).stop()


async def test_a_job_that_blocks_the_loop_is_reported_while_it_blocks(disk, monkeypatch):
    monkeypatch.setattr("tq.broker.storage.disk.LATE_SECONDS", 0.01)
    await run_on_disk(disk, lambda: None)
    errors = []
    monkeypatch.setattr(
        "tq.broker.storage.disk._log", SimpleNamespace(error=lambda *line: errors.append(line))
    )

    disk.run_on_loop(lambda: wait_until(lambda: errors))

    assert [event for event, _ in errors] == ["disk_late"]
