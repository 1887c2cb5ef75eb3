"""Every executor frees the slot within a second of a timeout or cancel."""

import asyncio
import importlib
import logging
import socket
import sys
import threading
import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from math import inf
from time import monotonic, sleep
from types import SimpleNamespace

import msgpack
import pytest

from tests.integration.worker import victim
from tests.integration.worker.harness import POLL_S, running_worker, seconds_of
from tests.support.logged import logged
from tests.support.waiting import DEADLINE_S, async_wait_until
from tq.app.app import App
from tq.app.context import current
from tq.app.control import Stopped
from tq.app.values.serialization import pack_arguments
from tq.clock import SystemClock
from tq.messages import Heartbeat
from tq.model.task import Cause
from tq.worker.executors import interrupt
from tq.worker.executors.interrupt import BLOCKED_RETRY_S
from tq.worker.runtime import WorkerOptions

NO_ARGUMENTS = pack_arguments((), {}, of="test")
TWENTY_ONE = pack_arguments((21,), {}, of="test")
LIMIT_MS = 300
FREE_WITHIN_S = 1.0

HANDLERS = [
    "async.sleep_async",
    "async.spin_async",
    "async.block_async",
    "async.swallow_async",
    "thread.sleep_python",
    "thread.spin",
    "thread.block",
    "process.sleep_python",
    "process.sleep_async",
    "process.spin",
    "process.block",
]


def options(concurrency: int = 1) -> WorkerOptions:
    return WorkerOptions(concurrency=concurrency, app_path=victim.PATH)


def double_in_executor_of(handler: str) -> str:
    return handler.partition(".")[0] + ".double"


@pytest.mark.parametrize("handler", HANDLERS)
async def test_a_slot_is_free_within_a_second_of_the_time_limit(handler: str) -> None:
    async with running_worker(victim.make_app(), options()) as it:
        # A first task, so that the measured one does not wait for a child process to start.
        await it.broker.settlement(it.broker.submit(double_in_executor_of(handler), TWENTY_ONE))
        stuck = it.broker.submit(handler, NO_ARGUMENTS, timeout_ms=LIMIT_MS)
        outcome, seconds = await seconds_of(it.broker.settlement(stuck))
        assert outcome.cause == Cause.TIMEOUT
        assert "time limit of 0.3 s" in outcome.error
        assert seconds < LIMIT_MS / 1000 + FREE_WITHIN_S
        after = await it.broker.settlement(it.broker.submit(double_in_executor_of(handler), TWENTY_ONE))
        assert msgpack.unpackb(after.result) == 42


@pytest.mark.parametrize("handler", HANDLERS)
async def test_a_slot_is_free_within_a_second_of_a_cancel(handler: str) -> None:
    async with running_worker(victim.make_app(), options()) as it:
        await it.broker.settlement(it.broker.submit(double_in_executor_of(handler), TWENTY_ONE))
        stuck = it.broker.submit(handler, NO_ARGUMENTS)
        await async_wait_until(lambda: it.worker.counts.running == 1)
        it.broker.abort(stuck, "not needed any more")
        outcome, seconds = await seconds_of(it.broker.settlement(stuck))
        assert outcome.cause == Cause.CANCELLED
        assert outcome.error.partition("\n")[0] == "not needed any more"
        assert seconds < FREE_WITHIN_S
        after = await it.broker.settlement(it.broker.submit(double_in_executor_of(handler), TWENTY_ONE))
        assert msgpack.unpackb(after.result) == 42


@pytest.mark.parametrize("handler", ["thread.spin", "thread.sleep_python", "async.spin_async"])
async def test_python_code_is_interrupted(handler: str) -> None:
    async with running_worker(victim.make_app(), options()) as it:
        await it.broker.settlement(it.broker.submit(handler, NO_ARGUMENTS, timeout_ms=LIMIT_MS))
        assert it.worker.counts.abandoned == 0


@pytest.mark.parametrize("handler", ["thread.block", "async.swallow_async", "async.block_async"])
async def test_unstoppable_handler_is_abandoned_and_counted(handler: str) -> None:
    async with running_worker(victim.make_app(), options()) as it:
        await it.broker.settlement(it.broker.submit(handler, NO_ARGUMENTS, timeout_ms=LIMIT_MS))
        assert it.worker.counts.abandoned == 1


SWEEPS = 2
"""Clock reads after which the worker has noticed the stall."""


STEPS = 300
"""Handler steps that take three seconds, far longer than the interrupt retry interval."""


class ShiftedClock(SystemClock):
    """The system clock plus an offset. Counts reads."""

    def __init__(self) -> None:
        self.ahead_ms = 0
        self.looks = 0

    def monotonic_ms(self) -> int:
        self.looks += 1
        return super().monotonic_ms() + self.ahead_ms


async def test_worker_stall_does_not_count_toward_abandonment() -> None:

    with logged("error") as log:
        app, clock = App(), ShiftedClock()
        is_signalled, may_leave = threading.Event(), threading.Event()

        @app.task(name="polite")
        def polite() -> None:
            context = current()
            while not context.cancelled:
                is_signalled.wait(POLL_S)
            is_signalled.set()
            may_leave.wait()

        async with running_worker(app, WorkerOptions(), clock=clock) as it:
            key = it.broker.submit("polite", NO_ARGUMENTS)
            await async_wait_until(lambda: it.worker.counts.running == 1)
            it.broker.abort(key)
            await async_wait_until(is_signalled.is_set)
            looks = clock.looks
            clock.ahead_ms = 10_000
            await async_wait_until(lambda: clock.looks >= looks + SWEEPS)
            may_leave.set()
            assert (await it.broker.settlement(key)).cause == Cause.CANCELLED
            assert log.lines("handler_abandoned") == []


async def test_tasks_on_a_blocked_loop_are_requeued() -> None:
    async with running_worker(victim.make_app(), options(3)) as it:
        patient = it.broker.submit("async.sleep_async", NO_ARGUMENTS)
        await async_wait_until(lambda: it.worker.counts.running == 1)
        blocker = it.broker.submit("async.block_async", NO_ARGUMENTS, timeout_ms=LIMIT_MS)
        assert (await it.broker.settlement(blocker)).cause == Cause.TIMEOUT
        outcome = await it.broker.settlement(patient)
        assert outcome.cause == Cause.RELEASED
        assert "blocked by async.block_async" in outcome.error
        assert outcome.delay_ms == 0


@pytest.mark.parametrize(("is_own_subtask", "cause"), [(False, Cause.RELEASED), (True, Cause.TIMEOUT)])
async def test_a_timeout_on_a_blocked_loop_uses_no_retry_if_another_task_is_the_cause(
    is_own_subtask: bool, cause: Cause
) -> None:
    app, clock = App(), ShiftedClock()
    is_waiting, is_blocked, may_leave = threading.Event(), threading.Event(), threading.Event()

    @app.task(name="blocker")
    async def blocker() -> None:
        is_blocked.set()
        may_leave.wait(DEADLINE_S)

    @app.task(name="patient")
    async def patient() -> None:
        is_waiting.set()
        await (asyncio.create_task(blocker()) if is_own_subtask else asyncio.Event().wait())

    async with running_worker(app, WorkerOptions(concurrency=2), clock=clock) as it:
        key = it.broker.submit("patient", NO_ARGUMENTS, timeout_ms=3_600_000)
        await async_wait_until(is_waiting.is_set)
        if not is_own_subtask:
            it.broker.submit("blocker", NO_ARGUMENTS, timeout_ms=36_000_000)
        await async_wait_until(is_blocked.is_set)
        clock.ahead_ms = 3_600_000
        outcome = await it.broker.settlement(key)
        may_leave.set()

    assert outcome.cause == cause


async def test_heartbeats_go_on_while_a_handler_blocks_its_loop() -> None:
    beating = WorkerOptions(concurrency=2, app_path=victim.PATH, heartbeat_ms=100)
    async with running_worker(victim.make_app(), beating) as it:
        it.broker.submit("async.spin_async", NO_ARGUMENTS, timeout_ms=600_000)
        before = len(it.broker.of_type(Heartbeat))
        await it.broker.until(lambda: len(it.broker.of_type(Heartbeat)) >= before + 5)
        assert it.broker.of_type(Heartbeat)[-1].running == 1


async def test_an_abandoned_handler_goes_no_further_when_its_call_returns() -> None:
    app = App()
    returning, waiting = socket.socketpair()
    never, went_on = threading.Event(), threading.Event()

    @app.task(name="stuck")
    def stuck() -> None:
        waiting.recv(1)
        for _ in range(STEPS):  # count steps, so that a stall counts only once
            never.wait(POLL_S)
        went_on.set()

    async with running_worker(app, WorkerOptions(concurrency=1)) as it:
        key = it.broker.submit("stuck", NO_ARGUMENTS, timeout_ms=100)
        assert (await it.broker.settlement(key)).cause == Cause.TIMEOUT
        assert it.worker.counts.abandoned == 1
        returning.send(b"x")
        await async_wait_until(lambda: it.worker.counts.abandoned == 0)
        assert not went_on.is_set()
    returning.close()
    waiting.close()


SLOW_MODULE = """
import import_gate as gate

gate.has_begun.set()
while not gate.may_end.wait(0.001):
    pass
is_whole = True
"""


@pytest.mark.parametrize("kind", ["thread", "async"])
async def test_a_stop_lets_an_import_finish(kind, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(interrupt, "MODULE_S_MAX", DEADLINE_S)
    app, name = App(), f"slow_import_{kind}"
    gate = SimpleNamespace(has_begun=threading.Event(), may_end=threading.Event())
    monkeypatch.setitem(sys.modules, "import_gate", gate)
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / f"{name}.py").write_text(SLOW_MODULE)

    def importing() -> None:
        importlib.import_module(name)
        while True:
            pass

    async def importing_async() -> None:
        importing()

    app.task(name="importing")(importing if kind == "thread" else importing_async)
    async with running_worker(app, WorkerOptions(concurrency=1)) as it:
        key = it.broker.submit("importing", NO_ARGUMENTS)
        await async_wait_until(gate.has_begun.is_set)
        it.broker.abort(key)
        assert (await it.broker.settlement(key)).cause == Cause.CANCELLED
        gate.may_end.set()
        await async_wait_until(lambda: it.worker.counts.abandoned == 0)

    assert sys.modules.pop(name).is_whole


ENDLESS_CODE = {
    "busy": "while gate.is_open: pass",
    "sleeping": "while gate.is_open: gate.sleep(0.3)",
    "importing": "while gate.is_open:\n    try: import missing\n    except ImportError: gate.sleep(0.01)",
    "attribute": "while gate.is_open: gate.release",
    "function": "while gate.is_open: platform.release()",
    "lock": "while gate.is_open: gate.lock.acquire(); gate.lock.release()",
    "with": "while gate.is_open:\n    with gate.lock: pass",
}


@pytest.mark.parametrize(
    ("code", "is_imported"),
    [(code, code in ("busy", "sleeping", "importing")) for code in ENDLESS_CODE] + [("lock", True)],
)
async def test_endless_code_is_stopped_in_a_script_and_beside_a_lock(
    code, is_imported, tmp_path, monkeypatch
):
    if code == "with":  # on a loaded machine, a thread that gets no CPU would be taken to be blocked
        monkeypatch.setattr(interrupt, "STOP_POINTS_S_MAX", sys.maxsize)
        monkeypatch.setattr(interrupt.host, "thread_cpu_clock", lambda: None)
    gate = SimpleNamespace(is_open=True, lock=threading.Lock(), release="", sleep=sleep)
    gate.has_begun, has_stopped = threading.Event(), threading.Event()
    source = f"import platform, import_gate as gate\ngate.has_begun.set()\n{ENDLESS_CODE[code]}\n"
    monkeypatch.setitem(sys.modules, "import_gate", gate)
    (tmp_path / "endless_script.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)
    app = App()

    @app.task(name="endless")
    def endless() -> None:
        try:
            importlib.import_module("endless_script") if is_imported else exec(source, {})
        except Stopped:
            has_stopped.set()
            raise

    async with running_worker(app, WorkerOptions(concurrency=1)) as it:
        key = it.broker.submit("endless", NO_ARGUMENTS)
        await async_wait_until(gate.has_begun.is_set)
        it.broker.abort(key)
        try:
            await async_wait_until(has_stopped.is_set)
        finally:
            gate.is_open = False
        await async_wait_until(lambda: it.worker.counts.abandoned == 0)

    assert not gate.lock.locked()


async def test_a_stop_releases_the_lock_of_a_log_handler(monkeypatch) -> None:
    app, handler, has_lock = App(), logging.Handler(), threading.Event()
    monkeypatch.setattr(logging.getLogger("tests.stopped"), "handlers", [handler])

    @app.task(name="logs")
    def logs() -> None:
        handler.acquire()
        has_lock.set()
        while True:
            pass

    async with running_worker(app, WorkerOptions(concurrency=1)) as it:
        key = it.broker.submit("logs", NO_ARGUMENTS)
        await async_wait_until(has_lock.is_set)
        it.broker.abort(key)
        await async_wait_until(lambda: handler.lock.acquire(blocking=False))
        handler.release()


async def test_a_stop_leaves_no_lock_held() -> None:
    app, lock, is_waiting = App(), threading.Lock(), threading.Event()

    @app.task(name="locking")
    def locking() -> None:
        while not current().cancelled:
            is_waiting.set()
        lock.acquire()
        try:
            while True:
                len("")
        finally:
            lock.release()

    async with running_worker(app, WorkerOptions(concurrency=1)) as it:
        with lock:
            key = it.broker.submit("locking", NO_ARGUMENTS)
            await async_wait_until(is_waiting.is_set)
            it.broker.abort(key)
            assert (await it.broker.settlement(key)).cause == Cause.CANCELLED
        await async_wait_until(lambda: it.worker.counts.abandoned == 0)

    assert not lock.locked()


async def test_cleanup_that_never_ends_is_interrupted() -> None:
    app, has_begun, has_ended = App(), threading.Event(), threading.Event()

    @contextmanager
    def endless() -> Iterator[None]:
        has_begun.set()
        while True:
            len("")
        yield

    @app.task(name="entering")
    def entering() -> None:
        try:
            with endless():
                pass
        finally:
            has_ended.set()

    async with running_worker(app, WorkerOptions(concurrency=1)) as it:
        key = it.broker.submit("entering", NO_ARGUMENTS)
        await async_wait_until(has_begun.is_set)
        it.broker.abort(key)
        await async_wait_until(has_ended.is_set)
        assert (await it.broker.settlement(key)).cause == Cause.CANCELLED


@pytest.mark.parametrize("kind", ["thread", "async"])
async def test_a_stop_is_repeated_only_if_a_finalizer_discards_it(kind) -> None:
    app, has_begun, places = App(), threading.Event(), []

    def spin(seconds: float = inf) -> None:
        end = monotonic() + seconds
        while monotonic() < end:
            pass

    def finalize() -> None:
        try:
            has_begun.set()
            spin()
        finally:
            places.append("finalizer")

    def finalizing() -> None:
        try:
            weakref.finalize(threading.Event(), finalize)
            spin()
        except Stopped:
            places.append("handler")
            spin(3 * BLOCKED_RETRY_S)
            places.append("end of the cleanup")

    async def finalizing_async() -> None:
        finalizing()

    app.task(name="finalizing")(finalizing if kind == "thread" else finalizing_async)
    async with running_worker(app, WorkerOptions(concurrency=1)) as it:
        key = it.broker.submit("finalizing", NO_ARGUMENTS)
        await async_wait_until(has_begun.is_set)
        it.broker.abort(key)
        await async_wait_until(lambda: len(places) == 3)

    assert places == ["finalizer", "handler", "end of the cleanup"]
