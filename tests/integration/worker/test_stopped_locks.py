"""A Stopped that arrives just after a handler has taken a lock of tq's hangs no other thread."""

import asyncio
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from itertools import count

import pytest

from tests.integration.worker.harness import running_worker
from tests.support.waiting import DEADLINE_S, async_wait_until, wait_until
from tq import App, Cause, current
from tq.app.control import Stopped
from tq.app.resources.waits import LOCK
from tq.app.values.serialization import pack_arguments
from tq.worker.diagnostics import crash_file
from tq.worker.diagnostics.blocked_loop import SAMPLE_S
from tq.worker.executors.interrupt import ThreadInterrupter, _thrower
from tq.worker.executors.threads import HandlerThread, ThreadExecutor
from tq.worker.runtime import WorkerOptions


def submit(it, name, *args):
    return it.broker.submit(name, pack_arguments(args, {}, of=name))


def raise_stopped_at(number, places, may_arrive=lambda: True):
    """Raise Stopped in this thread at the given check for an asynchronous exception, and note the place."""
    checks = count()

    def profile(frame, event, _):
        if not may_arrive():
            sys.setprofile(None)
        elif event in ("call", "c_return") and next(checks) == number:
            places.append(frame.f_code.co_name)
            raise Stopped

    sys.setprofile(profile)


def is_free(lock):
    if is_taken := lock.acquire(blocking=False):
        lock.release()
    return is_taken


def test_a_log_line_is_recorded_without_the_lock_that_the_main_loop_takes(monkeypatch):
    for name in ("dump_stacks_on", "at_fork"):  # these would change the test's own process
        monkeypatch.setattr(crash_file.host, name, lambda *_, **__: None)
    monkeypatch.setattr(crash_file, "_redirect_fault_handler", lambda *_, **__: None)
    file = crash_file.CrashFile.create()
    recorder = crash_file.CrashRecorder(file, dumps_all_threads=True)

    with ThreadPoolExecutor(1) as handler, recorder._lock:
        handler.submit(recorder.add_line, bytes(16), 1, "a line").result(DEADLINE_S)

    assert file.read_lines(bytes(16), 1) == ["a line"]
    file.close()


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")  # Stopped in a finalizer
async def test_a_thread_works_on_wherever_stopped_arrives_between_its_handler_and_its_next_task():
    app, places = App(), []

    @app.resource
    def model():
        yield "model"

    @app.task(name="use")
    def use(number):
        thread: HandlerThread = threading.current_thread()
        model.get()
        current()._running.mark_stopped("cancelled")
        raise_stopped_at(number, places, lambda: thread._interruptible is not None)
        model.get()

    async with running_worker(app, WorkerOptions(concurrency=1)) as it:
        for number in count():
            key = submit(it, "use", number)
            await it.broker.settlement(key)
            assert is_free(LOCK), places[-1]
            if len(places) == number:
                break

    assert {"_take", "_end"} <= set(places)


@pytest.mark.parametrize("kind", ["thread", "async"])
async def test_a_lock_that_a_stopped_handler_holds_is_released(kind):
    app, has_lock = App(), threading.Event()

    def spin():
        LOCK.acquire()
        has_lock.set()
        while True:
            sum(range(100))

    async def block_loop():
        spin()

    app.task(name="spin")(spin if kind == "thread" else block_loop)
    async with running_worker(app) as it:
        key = submit(it, "spin")
        await async_wait_until(has_lock.is_set)
        it.broker.abort(key)

        assert (await it.broker.settlement(key)).cause == Cause.CANCELLED
        await async_wait_until(lambda: is_free(LOCK))


async def test_the_main_loop_does_not_wait_for_the_lock_of_the_resources():
    app, has_lock, has_loop_run = App(), threading.Event(), threading.Event()

    @app.resource
    def model():
        with LOCK:
            has_lock.set()
            assert has_loop_run.wait(DEADLINE_S)
        yield "model"

    @app.task(name="use")
    async def use():
        model.get()

    async with running_worker(app) as it:
        key = submit(it, "use")
        await async_wait_until(has_lock.is_set)
        await asyncio.sleep(3 * SAMPLE_S)  # the worker's timer is on this loop, and comes first
        has_loop_run.set()

        assert (await it.broker.settlement(key)).cause == Cause.DONE


async def test_a_stopped_that_is_sent_as_the_handler_returns_misses_the_next_task(monkeypatch):
    app, threads, may_return = App(), [], threading.Event()

    @app.task(name="wait")
    def wait():
        threads.append(threading.current_thread())
        may_return.wait(DEADLINE_S)

    def interrupt_late(*_):
        may_return.set()
        wait_until(lambda: threads[0]._interruptible is None)
        threads[0].join(0.1)  # a thread that did not wait would now be past its attempt
        _thrower(threads[0].ident)()
        return DEADLINE_S

    monkeypatch.setattr(ThreadInterrupter, "interrupt", interrupt_late)
    monkeypatch.setattr(ThreadExecutor, "abandon_after_ms", DEADLINE_S * 1000)
    async with running_worker(app, WorkerOptions(concurrency=1)) as it:
        key = submit(it, "wait")
        await async_wait_until(lambda: threads)
        it.broker.abort(key)

        assert (await it.broker.settlement(submit(it, "wait"))).cause == Cause.DONE
        assert threads[0] is threads[1]
