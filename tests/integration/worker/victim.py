"""Handlers that misbehave, for tests; a module of its own so that child processes can import it."""

import asyncio
import contextlib
import ctypes
import os
import select
import signal
import sys
import threading
from pathlib import Path

from tq.app.app import App
from tq.app.context import current

FOREVER_S = 3600.0


def sleep_python() -> None:
    """Sleep in short steps, so that the thread can be interrupted."""
    while True:
        select.select([], [], [], 0.01)


def spin() -> None:
    count = 0
    while True:
        count += 1


def block() -> None:
    """One long call into C that lets other threads run and cannot be interrupted by an exception."""
    select.select([], [], [], FOREVER_S)


async def sleep_async() -> None:
    await asyncio.sleep(FOREVER_S)


async def spin_async() -> None:
    spin()


async def block_async() -> None:
    # Twenty seconds and not for ever: it holds the loop's thread to the end of the test run.
    select.select([], [], [], 20)


async def swallow_async() -> None:
    while True:
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.sleep(FOREVER_S)


def exit_with(code: int) -> None:
    os._exit(code)


def kill_self(number: int) -> None:
    os.kill(os.getpid(), number)


def segfault() -> None:
    ctypes.string_at(0)


def raise_system_exit() -> None:
    sys.exit(7)


async def exit_in_inner_task() -> None:
    await asyncio.create_task(asyncio.to_thread(sys.exit, 7))


def double(number: int) -> int:
    return 2 * number


def pid() -> int:
    return os.getpid()


def exit_on_request(directory: str) -> None:
    """Return once the file `end` exists. Create `ended` after the result has been sent."""

    def on_call(_frame: object, event: str, function: object) -> None:
        if event == "c_return" and getattr(function, "__name__", "") == "sendall":
            sys.setprofile(None)
            Path(directory, "ended").touch()

    while not Path(directory, "end").exists():
        select.select([], [], [], 0.01)
    sys.setprofile(on_call)


def tell_and_extend() -> list[object]:
    context = current()
    context.progress(0.5, "half")
    context.extend(30)
    return [context.task_id, context.attempt, context.token]


_woken = threading.Event()
_left: list[threading.Thread] = []


def leave_thread() -> None:
    """Leave a thread behind that requests a one-hour extension when `wake_thread` runs."""
    context = current()

    def ask_late() -> None:
        _woken.wait()
        context.progress(0.9, "left behind")
        context.extend(3600)

    _left.append(threading.Thread(target=ask_late, daemon=True))
    _left[0].start()


def wake_thread() -> None:
    """Request a 30 s extension after the leftover thread has made its request."""
    _woken.set()
    _left[0].join()
    current().extend(30)


def make_app() -> App:
    app = App()
    for function in (sleep_python, spin, block, raise_system_exit, double, pid, tell_and_extend):
        app.task(name=f"thread.{function.__name__}", kind="thread")(function)
        app.task(name=f"process.{function.__name__}", kind="process")(function)
    for function in (exit_with, kill_self, segfault, exit_on_request, leave_thread, wake_thread):
        app.task(name=f"process.{function.__name__}", kind="process")(function)
    for async_function in (sleep_async, spin_async, block_async, swallow_async):
        app.task(name=f"async.{async_function.__name__}")(async_function)
    for async_function in (sleep_async, exit_in_inner_task):
        app.task(name=f"process.{async_function.__name__}", kind="process")(async_function)

    @app.task(name="async.double")
    async def double_async(number: int) -> int:
        return double(number)

    return app


SIGKILL = int(signal.SIGKILL)
PATH = "tests.integration.worker.victim:make_app"
