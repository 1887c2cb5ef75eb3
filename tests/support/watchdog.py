"""A pytest plugin that dumps all stacks and exits when a test outlives its timeout.

pytest-timeout raises once from a signal handler, which uvloop swallows and a blocking `finally` outlasts.
After this plugin exits, xdist fails the test and starts a new process.
"""

import asyncio
import faulthandler
import gc
import os
import sys
import threading
from collections.abc import Generator, Iterator
from contextlib import suppress
from typing import TextIO

import psutil
import pytest
from pytest_timeout import Settings, is_debugging

REPORT_SECONDS_MAX = 20
"""To look through every object of the process for tasks, on a busy machine."""
TIMER = pytest.StashKey[threading.Timer]()
TERMINAL = pytest.StashKey[TextIO]()
"""Standard error as it is outside of tests: what pytest has captured dies with the process."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addini("watchdog_grace", "seconds a test has to clean up after its timeout", default="30")


def pytest_configure(config: pytest.Config) -> None:
    config.stash[TERMINAL] = terminal = os.fdopen(os.dup(sys.stderr.fileno()), "w", buffering=1)
    config.add_cleanup(terminal.close)


def pytest_timeout_set_timer(item: pytest.Item, settings: Settings) -> None:
    """Unlike pytest-timeout's timer, which stops at the first failure, this one covers teardown."""
    if item.config.getoption("usepdb") or is_debugging():
        return
    seconds = settings.timeout + float(item.config.getini("watchdog_grace"))
    item.stash[TIMER] = threading.Timer(seconds, _end_process, (item,))
    item.stash[TIMER].start()
    _set_last_resort(item)


@pytest.hookimpl(trylast=True)
def pytest_exception_interact(node: pytest.Item | pytest.Collector) -> None:
    """Re-arm the fallback, which pytest cancels after a failure."""
    if TIMER in node.stash:
        _set_last_resort(node)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    try:
        return (yield)
    finally:
        if TIMER in item.stash:
            item.stash[TIMER].cancel()
            item.stash[TIMER].join()
            faulthandler.cancel_dump_traceback_later()


def _set_last_resort(node: pytest.Item | pytest.Collector) -> None:
    """A fallback for when the timer thread cannot run."""
    seconds = node.stash[TIMER].interval + REPORT_SECONDS_MAX
    faulthandler.dump_traceback_later(seconds, file=node.config.stash[TERMINAL], exit=True)


def _end_process(item: pytest.Item) -> None:
    terminal = item.config.stash[TERMINAL]
    try:
        print(f"\n{item.nodeid} hangs", file=terminal)
        faulthandler.dump_traceback(terminal)
        # Of all loops, also of those that do not run now.
        for task in gc.get_objects():
            if type(task) is asyncio.Task and not task.done():
                print(task, *_awaits(task.get_coro()), sep="\n  ", file=terminal)
        # No fixture will stop the servers and brokers that this process has started.
        for child in psutil.Process().children(recursive=True):
            with suppress(psutil.NoSuchProcess):
                child.kill()
    finally:
        os._exit(pytest.ExitCode.TESTS_FAILED)


def _awaits(waiting: object) -> Iterator[str]:
    """Follow the chain of awaits; `Task.print_stack` shows only the outermost coroutine."""
    while frame := getattr(waiting, "cr_frame", None) or getattr(waiting, "ag_frame", None):
        yield f'File "{frame.f_code.co_filename}", line {frame.f_lineno} in {frame.f_code.co_name}'
        waiting = getattr(waiting, "cr_await", None) or getattr(waiting, "ag_await", None)
        if type(waiting).__name__ in ("async_generator_asend", "async_generator_athrow"):
            waiting = gc.get_referents(waiting)[0]  # its generator, for which it has no attribute
