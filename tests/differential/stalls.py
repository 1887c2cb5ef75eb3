"""What a call is doing when it times out.

Every task has a long timeout, which a stalling call moves to a moment from now. So on a slow machine no other
call times out, and this one has done all that comes before its stall.
"""

from __future__ import annotations

import asyncio
import importlib
import os
import subprocess
import sys
import threading
import time
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from types import SimpleNamespace

import tq
from tests.differential.journal import Journal

TIMEOUT_S = 0.2
TICK_S = 0.02
TICKS = 600
"""A stall that is not stopped ends after this many. Unlike a duration, a count stretches with the load."""
SCRIPT = f"""
import time
import tq

tq.current().extend({TIMEOUT_S})
for _ in range({TICKS}):
    time.sleep({TICK_S})
"""


class NotStopped(Exception):
    """Ends a call that has outlived its timeout, so that it has no further effects."""


def stall(place: str, journal: Journal) -> None:
    with _recorded(journal):
        _PLACES[place](journal)


async def async_stall(place: str, journal: Journal) -> None:
    with _recorded(journal):
        if place == "command":
            command = await asyncio.create_subprocess_exec("cat", stdin=subprocess.PIPE)
            try:
                await _async_sleep()
            finally:
                command.stdin.close()
        else:
            await _async_sleep()


@contextmanager
def _recorded(journal: Journal) -> Iterator[None]:
    journal.record("stall began", os.getpid())
    try:
        yield
        journal.record("not stopped", True)
        raise NotStopped
    finally:
        journal.record("stall ended", os.getpid())


async def _async_sleep() -> None:
    tq.current().extend(TIMEOUT_S)
    for _ in range(TICKS):
        await asyncio.sleep(TICK_S)


def _sleep(_journal: Journal) -> None:
    tq.current().extend(TIMEOUT_S)
    for _ in range(TICKS):
        time.sleep(TICK_S)


def _poll_command(journal: Journal) -> None:
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE):
        _sleep(journal)


def _take_lock(_journal: Journal) -> None:
    lock = threading.Lock()
    tq.current().extend(TIMEOUT_S)
    for _ in range(TICKS):
        with lock:
            time.sleep(TICK_S)


def _leave_context_manager(journal: Journal) -> None:
    with ExitStack() as stack:
        stack.callback(_sleep, journal)


def _import_script(journal: Journal) -> None:
    name = f"script_{uuid.uuid4().hex}"
    directory = journal.directory / name
    directory.mkdir()
    (directory / f"{name}.py").write_text(SCRIPT)
    sys.path.append(str(directory))
    importlib.import_module(name)


def _filter_packages(_journal: Journal) -> list[None]:
    packages = [SimpleNamespace(release="1.0")] * TICKS
    tq.current().extend(TIMEOUT_S)
    return [time.sleep(TICK_S) for package in packages if package.release]


_PLACES = {
    "sleep": _sleep,
    "command": _poll_command,
    "lock": _take_lock,
    "context manager": _leave_context_manager,
    "import": _import_script,
    "comprehension": _filter_packages,
}
