"""The two worlds. A scenario sees only what they have in common, and keeps its waits short."""

import asyncio
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime
from threading import Event

import pytest

from tests.support.logged import logged
from tests.support.nodes import config, node
from tests.support.waiting import DEADLINE_S, wait_until
from tq import App
from tq.dialling.selector import parse_addresses
from tq.worker.link.connection import ConnectOptions
from tq.worker.runtime import Worker, WorkerOptions


@contextmanager
def in_thread(serve):
    """Run `serve(started, is_done)` on its own event loop, and yield the value that it gives `started`."""
    started, is_done = Future(), Event()
    with ThreadPoolExecutor(1) as pool:
        serving = pool.submit(asyncio.run, serve(started.set_result, is_done))
        try:
            yield started.result(DEADLINE_S)
        finally:
            is_done.set()
            serving.result()


@pytest.fixture(scope="module")
def real_address(tmp_path_factory):
    async def serve(started, is_done):
        broker = node(config(tmp_path_factory.mktemp("agreement")))
        started((await broker.start())["tcp"])
        await asyncio.to_thread(is_done.wait)
        await broker.stop(asyncio.Event())

    with in_thread(serve) as address:
        yield address


class RealWorld:
    """Starts the worker at the first wait, when the scenario has declared its tasks."""

    def __init__(self, address, stack):
        self.app = App(address)
        self._address, self._stack, self._is_working = address, stack, False
        self.app.on_shutdown(self.app.aclose)
        stack.callback(self.app.close)

    @property
    def now(self):
        return datetime.now(UTC)

    def until(self, condition):
        self._start_worker()
        wait_until(condition)

    def finish(self, handle):
        self._start_worker()
        return handle.result(DEADLINE_S)

    def _start_worker(self):
        async def work(started, is_done):
            options = WorkerOptions(queues=("default", "gpu"))
            worker = Worker(self.app, options, ConnectOptions(parse_addresses(self._address), "", None))
            ended = asyncio.create_task(worker.run())
            started(None)
            await asyncio.to_thread(is_done.wait)
            worker.drain()
            await ended

        if not self._is_working:
            self._is_working = True
            self._stack.enter_context(in_thread(work))


class VirtualWorld:
    def __init__(self, tq_app):
        self.app = App()
        self.finish = tq_app.finish
        self._tq_app = tq_app

    @property
    def now(self):
        return self._tq_app.now

    def until(self, condition):
        for _ in range(DEADLINE_S):
            self._tq_app.drain()
            if condition():
                return
            self._tq_app.advance(1)
        raise AssertionError("the condition never held")


@pytest.fixture(params=["tq_app", "real"])
def world(request):
    """Has `app`, `now`, `finish(handle)`, `until(condition)` and the captured `log`."""
    with ExitStack() as stack:
        log = stack.enter_context(logged("warning"))
        if request.param == "real":
            found = RealWorld(request.getfixturevalue("real_address"), stack)
        else:
            found = VirtualWorld(request.getfixturevalue("tq_app"))
        found.log = log
        yield found
