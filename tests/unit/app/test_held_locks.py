"""The contract test for reading from a task's frames whether it may hold a lock."""

import asyncio
import sys
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext
from unittest.mock import MagicMock

import pytest

from tq.app.asyncio_internals import is_exception_returned, may_hold_lock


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


async def contended(cls=asyncio.Lock):
    """Return a free lock for which a task has had to wait."""
    lock = cls()
    await lock.acquire()
    asyncio.get_running_loop().call_soon(lock.release)
    async with lock:
        return lock


class Proxy:
    __slots__ = ()

    async def __aenter__(self): ...

    async def __aexit__(self, *details): ...

    def __getattr__(self, name):
        raise RuntimeError("unbound")


class Wrapper:
    async def __aenter__(self):
        self.lock = await contended()
        await self.lock.__aenter__()

    async def __aexit__(self, *details):
        await self.lock.__aexit__(*details)


@asynccontextmanager
async def locked():
    async with await contended():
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
        await stack.enter_async_context(await contended())
        yield


def releasing():
    stack = AsyncExitStack()
    stack.callback(asyncio.Semaphore().release)
    return stack


LOCKS = (asyncio.Condition, Wrapper, locked, pooled, stacked, releasing)


@pytest.mark.parametrize("is_above", [False, True], ids=["own task", "task above"])
@pytest.mark.parametrize(
    "manager", [*LOCKS, nullcontext, AsyncExitStack, asyncio.TaskGroup, timed, MagicMock, Proxy]
)
def test_only_a_manager_that_may_lock_is_found(manager, is_above):
    async def around(work):
        async with manager():
            await (asyncio.gather(work()) if is_above else work())

    assert is_found(around) == (manager in LOCKS)
    assert not is_found(around, failed=announcing_the_end)


@pytest.mark.parametrize("is_contended", [False, True])
@pytest.mark.parametrize("cls", [asyncio.Lock, asyncio.Semaphore])
def test_a_lock_counts_once_a_task_has_had_to_wait_for_it(cls, is_contended):
    async def around(work):
        async with await contended(cls) if is_contended else cls():
            await work()

    assert is_found(around) == is_contended


def test_a_free_lock_in_a_variable_does_not_count():
    async def around(work):
        lock = await contended()
        await work()
        return lock

    assert not is_found(around)


def test_a_manager_that_was_not_entered_counts_only_where_the_stack_hides_that():
    async def around(work):
        condition = asyncio.Condition()
        await work()
        return condition

    assert is_found(around) == (sys.version_info >= (3, 14))


def test_another_method_of_a_manager_does_not_count():
    async def around(work):
        callback = asyncio.Condition().notify
        await work()
        return callback

    assert not is_found(around)


def test_a_call_of_acquire_is_found():
    async def around(work):
        await asyncio.Lock().acquire()
        await work()

    assert is_found(around)


async def passing_a_turn(work, previous=None):
    if previous:
        await previous.wait()
    try:
        await work()
    finally:
        asyncio.Event().set()


async def announcing_the_end(work):
    try:
        await work()
    finally:
        asyncio.Event().set()
        asyncio.Queue().put_nowait(None)


async def passing_a_result(work):
    result = await work()
    asyncio.Future().set_result(result)


@pytest.mark.parametrize("around", [passing_a_turn, announcing_the_end, passing_a_result])
def test_a_function_that_the_error_has_left_counts_if_it_passes_on_a_turn(around):
    assert not is_found(around)
    assert is_found(around, failed=around) == (around is passing_a_turn)


@pytest.mark.parametrize("return_exceptions", [False, True])
def test_a_gather_shows_whether_it_returns_exceptions(return_exceptions):
    async def branch():
        return is_exception_returned(asyncio.current_task())

    async def main():
        return await asyncio.gather(branch(), return_exceptions=return_exceptions)

    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
        assert runner.run(main()) == [return_exceptions]
