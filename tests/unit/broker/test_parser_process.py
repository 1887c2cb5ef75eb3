"""The parser subprocess: results, errors, crashes and limits."""

import asyncio
import gc
import os
from collections.abc import Callable
from functools import partial

import pytest

from tests.support.waiting import async_wait_until
from tq.broker.api.parser_process import PARTS_MAX, ParserProcess, is_slow_to_parse
from tq.errors import BadRequest, BrokerUnavailable
from tq.model.ids import from_text
from tq.model.task import TaskSpec
from tq.protocol.validate import check_tasks


async def wait_for_exit(process_id: int) -> None:
    await async_wait_until(lambda: not os.path.exists(f"/proc/{process_id}"))


async def test_function_runs_in_a_subprocess_and_returns_or_raises() -> None:
    offload = ParserProcess()
    calls: list[Callable[[], object]] = [partial(sorted, [3, 1, 2]), os.getpid, os.getpid]
    found = await asyncio.gather(*(offload.run(each) for each in calls))
    assert found[0] == [1, 2, 3]
    assert found[1] == found[2] != os.getpid()
    with pytest.raises(BadRequest, match="no id"):
        await offload.run(partial(from_text, "no id"))
    assert await offload.run(os.getpid) == found[1]
    offload.close()
    await wait_for_exit(int(str(found[1])))


async def test_crash_fails_pending_calls_and_the_next_call_starts_a_new_process() -> None:
    offload = ParserProcess()
    first = await offload.run(os.getpid)
    answers = await asyncio.gather(
        offload.run(partial(os._exit, 1)), offload.run(os.getpid), return_exceptions=True
    )
    assert [type(each) for each in answers] == [BrokerUnavailable] * 2
    assert await offload.run(os.getpid) != first
    offload.close()


async def test_idle_process_exits() -> None:
    offload = ParserProcess(idle_s=0.01)
    await wait_for_exit(await offload.run(os.getpid))
    await wait_for_exit(await offload.run(os.getpid))


async def test_cancelled_call_does_not_affect_others() -> None:
    offload = ParserProcess()
    leaving = asyncio.create_task(offload.run(os.getpid))
    staying = asyncio.create_task(offload.run(os.getppid))
    while not leaving.cancelled():
        leaving.cancel()
        await asyncio.sleep(0)
    assert await staying == os.getpid()
    offload.close()


async def test_failed_call_leaves_no_garbage_in_the_subprocess() -> None:
    """An exception's traceback forms a reference cycle that holds the input."""

    offload = ParserProcess()
    with pytest.raises(BadRequest):
        await offload.run(partial(check_tasks, [TaskSpec(bytes(16), "t", priority=-1)] * 100))
    assert await offload.run(gc.collect) < 100
    offload.close()


async def test_full_backlog_returns_a_retryable_error() -> None:
    offload = ParserProcess(waiting_bytes_max=1_000)
    first, second = (asyncio.create_task(offload.run(partial(len, bytes(900)))) for _ in range(2))
    with pytest.raises(BrokerUnavailable, match="waiting to be parsed") as refusal:
        await second
    assert refusal.value.retry_after_ms
    assert await first == 900
    assert await offload.run(partial(len, bytes(9_000))) == 9_000, "a single call may exceed the limit"
    offload.close()
    with pytest.raises(BrokerUnavailable, match="stopping"):
        await offload.run(os.getpid)


@pytest.mark.parametrize("convert", [str, str.encode])
def test_json_is_slow_to_parse_by_its_parts_of_all_kinds_and_not_by_its_length(convert):
    dense = "[{" + "," * (PARTS_MAX - 2) + "x" * PARTS_MAX
    assert not is_slow_to_parse(convert(dense))
    assert all(is_slow_to_parse(convert(dense + mark)) for mark in ",[{")
