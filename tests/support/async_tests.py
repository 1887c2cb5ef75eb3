"""A pytest plugin that runs `async def` tests and function-scoped async fixtures.

A test and its fixtures share one event loop, which a module or directory picks by overriding `loop_kind`.
anyio's plugin does not fit: it cannot time out a test on uvloop, or cancel its tasks and keep the loop open.
"""

import asyncio
import inspect
from contextlib import closing

import pytest

from tq.cancelling import cancel_all

try:
    from uvloop import new_event_loop
except ModuleNotFoundError:  # only the SDK is installed
    from asyncio import new_event_loop

LOOP_FACTORIES = {"uvloop": new_event_loop, "asyncio": asyncio.new_event_loop}
TIMEOUT_SHARE = 0.8
"""A coroutine is cancelled before pytest-timeout's signal arrives, because uvloop would swallow it."""
TIMEOUT_S = pytest.StashKey[float]()


@pytest.fixture
def loop_kind():
    """`uvloop`, as in brokers and workers; `asyncio`, as in most applications; or `grpc`."""
    return "uvloop"


@pytest.fixture(scope="session")
def grpc_loop():
    """One uvloop that stays open: grpc has one completion queue per process and delivers events late."""
    with closing(new_event_loop()) as loop:
        yield loop


@pytest.fixture
def event_loop(request, loop_kind):
    """The test's loop. Tasks that outlive the test are cancelled."""
    if loop_kind == "grpc":
        loop = request.getfixturevalue("grpc_loop")
        yield loop
        loop.run_until_complete(cancel_all(asyncio.all_tasks(loop)))
        loop.set_exception_handler(None)
    else:
        with asyncio.Runner(loop_factory=LOOP_FACTORIES[loop_kind]) as runner:
            yield runner.get_loop()


def pytest_itemcollected(item):
    # Last, so that the loop closes before the servers that its tasks use.
    if inspect.iscoroutinefunction(getattr(*_test_attribute(item))) and "event_loop" not in item.fixturenames:
        item.fixturenames.append("event_loop")


def pytest_timeout_set_timer(item, settings):
    item.stash[TIMEOUT_S] = settings.timeout * TIMEOUT_SHARE


@pytest.hookimpl(wrapper=True)
def pytest_pyfunc_call(pyfuncitem):
    owner, name = _test_attribute(pyfuncitem)
    test = getattr(owner, name)
    if inspect.iscoroutinefunction(test):
        loop = pyfuncitem.funcargs["event_loop"]
        setattr(owner, name, lambda **arguments: _complete(test(**arguments), loop, pyfuncitem))
    try:
        return (yield)
    finally:
        setattr(owner, name, test)


@pytest.hookimpl(wrapper=True)
def pytest_fixture_setup(fixturedef, request):
    fixture = fixturedef.func

    def returning(**arguments):
        return _complete(fixture(**arguments), request.getfixturevalue("event_loop"), request.node)

    def yielding(**arguments):
        loop, steps = request.getfixturevalue("event_loop"), fixture(**arguments)
        yield _complete(anext(steps), loop, request.node)
        _complete(anext(steps, None), loop, request.node)

    if inspect.iscoroutinefunction(fixture):
        fixturedef.func = returning
    elif inspect.isasyncgenfunction(fixture):
        fixturedef.func = yielding
    try:
        return (yield)
    finally:
        fixturedef.func = fixture


def _test_attribute(item):
    """The object and attribute that hold the function as it was written; Hypothesis wraps it."""
    return (item.obj.hypothesis, "inner_test") if hasattr(item.obj, "hypothesis") else (item, "obj")


def _complete(awaitable, loop, item):
    async def bounded():
        async with asyncio.timeout(item.stash.get(TIMEOUT_S, None)):
            return await awaitable

    return loop.run_until_complete(bounded())
