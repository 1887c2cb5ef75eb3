"""The contract test for reading from a task's frames whether it may hold a lock."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext
from unittest.mock import MagicMock

import pytest

from tq.app.asyncio_internals import may_hold_lock


async def under_lock(work):
    async with asyncio.Lock():
        await work()


def is_found(around, failed=under_lock):
    """Search from the function that `around` awaits, after an error has left `failed`."""
    with pytest.raises(ZeroDivisionError) as caught:
        failed(lambda: 1 / 0).send(None)
    errors = [caught.value]
    found = []

    async def look():
        task = asyncio.current_task()
        task.get_loop().call_soon(lambda: found.append(may_hold_lock(task, 0, errors)))
        await asyncio.sleep(0)

    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
        runner.run(around(look))
    return found.pop()


class Wrapper:
    async def __aenter__(self):
        self.lock = asyncio.Lock()
        await self.lock.__aenter__()

    async def __aexit__(self, *details):
        await self.lock.__aexit__(*details)


@asynccontextmanager
async def locked():
    async with asyncio.Lock():
        yield


@asynccontextmanager
async def pooled():
    yield
    asyncio.Queue().put_nowait(None)


@asynccontextmanager
async def timed():
    async with asyncio.timeout(None):
        yield


@asynccontextmanager
async def stacked():
    async with AsyncExitStack() as stack:
        await stack.enter_async_context(asyncio.Lock())
        yield


def releasing():
    stack = AsyncExitStack()
    stack.callback(asyncio.Semaphore().release)
    return stack


LOCKS = (asyncio.Lock, asyncio.Semaphore, asyncio.Condition, Wrapper, locked, pooled, stacked, releasing)


@pytest.mark.parametrize("is_above", [False, True], ids=["own task", "task above"])
@pytest.mark.parametrize(
    "manager", [*LOCKS, nullcontext, AsyncExitStack, asyncio.TaskGroup, timed, MagicMock]
)
def test_only_a_manager_that_may_lock_is_found(manager, is_above):
    async def around(work):
        async with manager():
            await (asyncio.gather(work()) if is_above else work())

    assert is_found(around) == (manager in LOCKS)
    assert not is_found(around, failed=passing_a_turn)


def test_a_call_of_acquire_is_found():
    async def around(work):
        await asyncio.Lock().acquire()
        await work()

    assert is_found(around)


async def passing_a_turn(work):
    try:
        await work()
    finally:
        asyncio.Event().set()


async def logging_the_end(work):
    try:
        await work()
    finally:
        print("ended")


@pytest.mark.parametrize("around", [passing_a_turn, logging_the_end])
def test_a_function_that_the_error_has_left_counts_if_it_passes_on_a_turn(around):
    assert not is_found(around)
    assert is_found(around, failed=around) == (around is passing_a_turn)
