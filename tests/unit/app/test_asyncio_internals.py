"""The contract test for asyncio's internals: what a task awaits, and which timeouts are around it."""

import asyncio
import re
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, closing, suppress
from types import SimpleNamespace

import pytest

from tq.app.interpreter import asyncio_internals
from tq.app.interpreter.asyncio_internals import TASKS_MAX, check_soon, has_expired, self_check
from tq.host import new_worker_loop
from tq.worker.diagnostics.stacks import BRANCHES_MAX, FRAMES_MAX, task_stack, thread_stack


class Gate:
    """Holds coroutines and threads until the test ends."""

    def __init__(self):
        self.reached, self.opened = threading.Semaphore(0), threading.Event()

    async def stuck(self):
        asyncio.get_running_loop().call_soon(self.reached.release)
        await asyncio.Event().wait()

    def blocked(self):
        self.reached.release()
        self.opened.wait()


@pytest.fixture(params=[asyncio.SelectorEventLoop, new_worker_loop], ids=["asyncio", "uvloop"])
def runner(request):
    with closing(asyncio.Runner(loop_factory=request.param)) as runner:
        yield runner


@pytest.fixture
def stack_of(runner):
    """Run a handler in another thread until `count` calls have reached the gate."""
    gate, tasks = Gate(), []

    def run(handler):
        async def main():
            tasks.append(asyncio.current_task())
            await handler(gate)

        with runner, pytest.raises(asyncio.CancelledError):
            runner.run(main())

    def read(handler, count=1, *, by_thread=False, expected="stuck"):
        ident = pool.submit(threading.get_ident).result()
        pool.submit(run, handler)
        for _ in range(count):
            assert gate.reached.acquire(timeout=60)
        for _ in range(2_000):  # a thread can reach the gate before its caller is suspended
            stack = thread_stack(ident) if by_thread else task_stack(tasks[0])
            if ", in main\n" in stack and f", in {expected}\n" in stack:
                break
            gate.opened.wait(0.01)
        return stack

    with ThreadPoolExecutor(1) as pool:
        yield read
        tasks[0].get_loop().call_soon_threadsafe(tasks[0].cancel)
        gate.opened.set()


def functions(stack):
    return re.findall(rf'File "{re.escape(__file__)}", line \d+, in (\w+)', stack)[1:]


async def tokens(gate):
    yield 1
    await gate.stuck()


@asynccontextmanager
async def session(gate):
    await gate.stuck()
    yield


async def iterates(gate):
    async for _ in tokens(gate):
        pass


async def takes_next(gate):
    stream = tokens(gate)
    await anext(stream)
    await anext(stream, None)


async def enters(gate):
    async with session(gate):
        pass


async def gathers(gate):
    await asyncio.gather(asyncio.sleep(0), gate.stuck())


async def groups(gate):
    async with asyncio.TaskGroup() as group:
        group.create_task(gate.stuck())


async def waits_for(gate):
    await asyncio.wait_for(gate.stuck(), 600)


async def waits(gate):
    await asyncio.wait([asyncio.create_task(gate.stuck())])


async def takes_completed(gate):
    for each in asyncio.as_completed([gate.stuck()]):
        await each


async def awaits_task(gate):
    await asyncio.create_task(gate.stuck())


async def shields(gate):
    await asyncio.shield(gate.stuck())


async def awaits_object(gate):
    class Request:
        def __await__(self):
            return gate.stuck().__await__()

    await Request()


async def uses_thread(gate):
    await asyncio.to_thread(gate.blocked)


async def uses_executor(gate):
    await asyncio.get_running_loop().run_in_executor(None, gate.blocked)


async def blocks(gate):
    gate.blocked()


async def gathers_blocker(gate):
    await asyncio.gather(blocks(gate))


async def nests(gate):
    await asyncio.wait_for(asyncio.gather(uses_thread(gate)), 600)


@pytest.mark.parametrize(
    ("handler", "path"),
    [
        (iterates, "tokens stuck"),
        (takes_next, "tokens stuck"),
        (enters, "session stuck"),
        (gathers, "stuck"),
        (groups, "stuck"),
        (waits_for, "stuck"),
        (waits, "stuck"),
        (takes_completed, "stuck"),
        (awaits_task, "stuck"),
        (shields, "stuck"),
        (awaits_object, "stuck"),
        (uses_thread, "blocked"),
        (uses_executor, "blocked"),
        (gathers_blocker, "blocks blocked"),
        (nests, "uses_thread blocked"),
    ],
)
def test_a_stack_reaches_the_stuck_function(stack_of, handler, path):
    stack = stack_of(handler, expected=path.split()[-1])
    assert functions(stack) == [handler.__name__, *path.split()], stack


def test_a_thread_that_waits_in_its_own_loop_shows_what_the_loop_awaits(stack_of):
    stack = stack_of(nests, by_thread=True, expected="blocked")
    assert functions(stack) == ["main", "nests", "uses_thread", "blocked"]


def test_tasks_at_one_line_are_counted_and_sleepers_come_first(stack_of):
    async def polls():
        await asyncio.sleep(600)

    async def handler(gate):
        await asyncio.gather(polls(), gate.stuck(), gate.stuck(), polls(), polls())

    stack = stack_of(handler, 2)
    assert functions(stack) == ["handler", "polls", "stuck"]
    assert re.findall(r"It awaits .*", stack) == ["It awaits 3 tasks at:", "It awaits 2 tasks at:"]


def test_a_wide_and_deep_tree_is_cut(stack_of):
    async def descend(gate, depth):
        await (descend(gate, depth - 1) if depth else gate.stuck())

    async def handler(gate):
        await asyncio.gather(*(descend(gate, number % 50) for number in range(TASKS_MAX * 2)))

    stack = stack_of(handler, TASKS_MAX * 2)
    assert stack.count("It awaits") == functions(stack).count("stuck") == BRANCHES_MAX
    assert stack.count("  File") <= FRAMES_MAX and "other places left out" in stack


def test_tasks_that_await_each_other_are_shown_once(stack_of):
    async def child(parent, gate):
        asyncio.get_running_loop().call_soon(gate.reached.release)
        await asyncio.shield(parent)

    async def handler(gate):
        await asyncio.create_task(child(asyncio.current_task(), gate))

    assert functions(stack_of(handler, expected="child")) == ["handler", "child"]


def test_a_stack_ends_where_an_internal_is_missing(stack_of):
    async def handler(gate):
        gathering = asyncio.gather(gate.stuck())
        del gathering._children
        await asyncio.wait([gathering])

    assert functions(stack_of(handler, expected="handler")) == ["handler"]


async def in_timeout(awaitable, seconds):
    async with asyncio.timeout(seconds):
        await awaitable


async def in_wait_for(awaitable, seconds):
    await asyncio.wait_for(awaitable, seconds)


async def directly(gate):
    await gate.stuck()


CANCELLING = [directly, iterates, enters, gathers, groups, waits_for, awaits_task, awaits_object]
"""The ways to await a function that pass a cancellation on to it."""


@pytest.mark.parametrize("limit", [in_timeout, in_wait_for])
@pytest.mark.parametrize("handler", [*CANCELLING, waits, shields])
def test_a_timeout_is_found_from_whatever_it_awaits(runner, limit, handler):
    def count_timeouts(seconds):
        found = []

        async def look():
            check_soon(found.append)
            await asyncio.sleep(0)

        runner.run(limit(handler(SimpleNamespace(stuck=look)), seconds))
        assert not any(found)
        return len(found)

    assert count_timeouts(600) > count_timeouts(None)
    assert count_timeouts(None) == 0 or handler is waits_for


@pytest.mark.parametrize("by_timeout", [True, False])
@pytest.mark.parametrize("handler", CANCELLING)
def test_a_cancelled_function_can_tell_whether_a_timeout_expired(runner, handler, by_timeout):
    answers = []

    async def main():
        task = asyncio.current_task()

        async def stuck():
            timeout.reschedule(0) if by_timeout else task.get_loop().call_soon(task.cancel)
            try:
                await asyncio.Event().wait()
            finally:
                answers.append(await has_expired())

        with suppress(TimeoutError, asyncio.CancelledError):
            async with asyncio.timeout(600) as timeout:
                await handler(SimpleNamespace(stuck=stuck))

    runner.run(main())
    assert answers == [by_timeout]


def test_the_self_check_passes_and_leaves_no_task(runner):
    assert runner.run(self_check()) == []
    assert not asyncio.all_tasks(runner.get_loop())


def test_the_self_check_ignores_its_callers_timeouts(runner):
    assert runner.run(asyncio.wait_for(self_check(), 3_600)) == []


@pytest.mark.parametrize(
    ("internal", "replacement", "lost"),
    [
        ("_callbacks", lambda future: [], ["find asyncio's timeouts", "follow awaits"]),
        ("_waiters", lambda future: [], ["find asyncio's timeouts"]),
        ("_members", lambda links: [], ["follow awaits"]),
    ],
)
def test_the_self_check_says_what_a_changed_internal_breaks(runner, monkeypatch, internal, replacement, lost):
    monkeypatch.setattr(asyncio_internals, internal, replacement)
    assert [problem.partition(",")[0] for problem in runner.run(self_check())] == [
        f"tq cannot {each}" for each in lost
    ]


def test_an_exception_is_unread_until_code_asks_for_it(runner):
    async def fail():
        raise LookupError

    async def main():
        await asyncio.wait([task := asyncio.ensure_future(fail())])
        before = asyncio_internals.has_unread_exception(task)
        task.exception()
        return before, asyncio_internals.has_unread_exception(task)

    assert runner.run(main()) == (True, False)


@pytest.mark.parametrize("is_raised", [False, True])
def test_a_raise_statement_shows_in_the_traceback(runner, is_raised):
    async def main():
        await asyncio.wait([task := asyncio.ensure_future(asyncio.sleep("no number"))])
        try:
            if is_raised:
                raise task.exception()
            task.result()
        except TypeError:
            raise

    with pytest.raises(TypeError) as caught:
        runner.run(main())
    assert asyncio_internals.was_raised_by_code(caught.value) is is_raised


def test_a_branch_sees_the_exception_that_its_awaiter_is_handling(runner):
    async def look():
        return asyncio_internals.exceptions_above(asyncio.current_task())

    async def main():
        (before,) = await asyncio.gather(look())
        try:
            raise LookupError
        except LookupError:
            (inside,) = await asyncio.gather(look())
        return before, set(map(type, inside))

    assert runner.run(main()) == ([], {LookupError})


def test_peeking_at_an_exception_leaves_it_unread():
    async def fail():
        raise ConnectionError

    async def peek():
        task = asyncio.create_task(fail())
        assert asyncio_internals.peek_exception(task) is None
        await asyncio.wait([task])
        error = asyncio_internals.peek_exception(task)
        assert asyncio_internals.has_unread_exception(task)
        assert error is task.exception()

    asyncio.run(peek())


@pytest.mark.parametrize("return_exceptions", [False, True])
def test_a_gather_shows_whether_it_returns_exceptions(return_exceptions):
    async def branch():
        return asyncio_internals.is_exception_returned(asyncio.current_task())

    async def main():
        return await asyncio.gather(branch(), return_exceptions=return_exceptions)

    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
        assert runner.run(main()) == [return_exceptions]
