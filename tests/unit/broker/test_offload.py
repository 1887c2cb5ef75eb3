"""Work in a process of its own: what comes back from it, and that it can be lost."""

from __future__ import annotations

import asyncio
import gc
import os
from collections.abc import Callable
from functools import partial

import pytest

from tests.integration.broker.api.serving import WAIT_S, run
from tq.broker.parser_process import Offload
from tq.errors import BadRequest, BrokerUnavailable
from tq.ids import from_text
from tq.protocol.validate import check_tasks
from tq.task import TaskSpec


async def gone(process_id: int) -> None:
    async with asyncio.timeout(WAIT_S):
        while os.path.exists(f"/proc/{process_id}"):  # noqa: ASYNC110, ASYNC240  nothing else tells of its end
            await asyncio.sleep(0.002)


def test_function_runs_elsewhere_and_returns_or_raises() -> None:
    async def scenario() -> None:
        offload = Offload()
        asked: list[Callable[[], object]] = [partial(sorted, [3, 1, 2]), os.getpid, os.getpid]
        found = await asyncio.gather(*(offload.run(each) for each in asked))
        assert found[0] == [1, 2, 3]
        assert found[1] == found[2] != os.getpid()
        with pytest.raises(BadRequest, match="no id"):
            await offload.run(partial(from_text, "no id"))
        assert await offload.run(os.getpid) == found[1]
        offload.close()
        await gone(int(str(found[1])))

    run(scenario())


def test_process_that_dies_fails_what_it_was_asked_and_the_next_has_another() -> None:
    async def scenario() -> None:
        offload = Offload()
        first = await offload.run(os.getpid)
        answers = await asyncio.gather(
            offload.run(partial(os._exit, 1)), offload.run(os.getpid), return_exceptions=True
        )
        assert [type(each) for each in answers] == [BrokerUnavailable] * 2
        assert await offload.run(os.getpid) != first
        offload.close()

    run(scenario())


def test_process_ends_when_there_was_nothing_to_do_for_a_while() -> None:
    async def scenario() -> None:
        offload = Offload(idle_s=0.01)
        await gone(await offload.run(os.getpid))
        await gone(await offload.run(os.getpid))

    run(scenario())


def test_who_no_longer_waits_is_no_trouble_to_the_others() -> None:
    async def scenario() -> None:
        offload = Offload()
        leaving = asyncio.create_task(offload.run(os.getpid))
        staying = asyncio.create_task(offload.run(os.getppid))
        while not leaving.cancelled():
            leaving.cancel()
            await asyncio.sleep(0)
        assert await staying == os.getpid()
        offload.close()

    run(scenario())


def test_nothing_that_was_read_stays_there() -> None:
    """A refusal holds what it is about, and itself."""

    async def scenario() -> None:
        offload = Offload()
        with pytest.raises(BadRequest):
            await offload.run(partial(check_tasks, [TaskSpec(bytes(16), "t", priority=-1)] * 100))
        assert await offload.run(gc.collect) < 100
        offload.close()

    run(scenario())


def test_who_comes_when_seconds_of_work_wait_is_told_to_come_again() -> None:
    async def scenario() -> None:
        offload = Offload(waiting_bytes_max=1_000)
        first, second = (asyncio.create_task(offload.run(partial(len, bytes(900)))) for _ in range(2))
        with pytest.raises(BrokerUnavailable, match="waiting to be parsed") as refusal:
            await second
        assert refusal.value.retry_after_ms
        assert await first == 900
        assert await offload.run(partial(len, bytes(9_000))) == 9_000, "one alone may be as large as it is"
        offload.close()
        with pytest.raises(BrokerUnavailable, match="stopping"):
            await offload.run(os.getpid)

    run(scenario())
