"""Wraps the standard library's ways of starting a process, so that `tracking` learns of each.

A command that a resource starts as it opens serves other tasks too, so it belongs to no attempt. One that a
thread pool starts belongs to the attempt that submitted the call.

docs/reference/worker-reference.md lists these patches for users, and `disable_subprocess_tracking`
turns them off.
"""

import asyncio
import os
import subprocess
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from contextvars import ContextVar
from functools import partial, wraps
from pathlib import Path
from typing import Any
from weakref import finalize, ref

from tq import host
from tq.app.resources.waits import is_in_generator
from tq.app.running import RUNNING
from tq.worker.subprocesses.tracking import Owner, end_or_leave, is_stopped, record, record_pool_call

_RECORD = "_tq_command"
_SUBMITTER: ContextVar[Owner | None] = ContextVar("tq_submitter", default=None)


class _Watch:
    """The state of recording, which is process-wide like `subprocess` itself."""

    pid = 0
    """The id of the process that records subprocesses. One that a task has forked runs no attempt."""


def watch_commands() -> None:
    """Start recording the tasks' subprocesses.

    Call it before importing the App, which may keep a reference to `os.system`.
    """
    if not _Watch.pid:
        _watch_popen()
        _watch_asyncio()
        _watch_system()
        if host.CAN_FORK:
            _watch_multiprocessing()
        _watch_thread_pools()
    _Watch.pid = os.getpid()


def _owner() -> Owner | None:
    """Return the attempt, and its steps, to which a subprocess belongs if it starts now."""
    if (context := RUNNING.get(None)) is not None:
        owner: Owner | None = Owner(context, () if context.steps is None else context.steps.enclosing())
    else:
        owner = _SUBMITTER.get()
    if owner is None or os.getpid() != _Watch.pid or is_in_generator(threading.get_ident()):
        return None
    return None if owner.context.has_ended else owner


def _watch_thread_pools() -> None:
    submit: Callable[..., Future[Any]] = ThreadPoolExecutor.submit

    def call_for(owner: Owner, function: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
        token = _SUBMITTER.set(owner)
        try:
            return function(*args, **options)
        finally:
            _SUBMITTER.reset(token)

    @wraps(submit)
    def submit_and_record(self: Any, function: Any, /, *args: Any, **options: Any) -> Future[Any]:
        # A pool of subinterpreters pickles its calls.
        if (owner := _owner()) is None or type(self).__module__ == "concurrent.futures.interpreter":
            return submit(self, function, *args, **options)
        future = submit(self, partial(call_for, owner, function), *args, **options)
        record_pool_call(owner.context, future)
        return future

    ThreadPoolExecutor.submit = submit_and_record  # type: ignore[method-assign]


class _ReturnCode:
    """Observes `Popen.returncode`, which every way of reaping sets. Reads still come from the instance."""

    def __set__(self, process: subprocess.Popen[Any], value: int | None) -> None:
        vars(process)["returncode"] = value
        if (command := vars(process).get(_RECORD)) is not None:
            command.note_exit(value)


def _watch_popen() -> None:
    popen: Any = subprocess.Popen
    start, wait = popen.__init__, popen.wait

    @wraps(start)
    def start_and_record(self: subprocess.Popen[Any], *args: Any, **options: Any) -> None:
        owner = _owner()
        is_clean_up = owner is not None and is_stopped(owner.context)
        start(self, *args, **options)
        if owner is not None:
            pids = [] if host.detaches_unseen(options) else [self.pid]
            command = vars(self)[_RECORD] = record(owner, pids.copy)
            if self.stdin is not None:
                stdin = ref(self.stdin)
                command.is_stdin_open = lambda: (pipe := stdin()) is not None and not pipe.closed
            if is_stopped(owner.context) and not is_clean_up:  # the stop may have come before the record
                end_or_leave(owner.context, [command])

    @wraps(wait)
    def wait_and_check(self: subprocess.Popen[Any], *args: Any, **options: Any) -> Any:
        return_code = wait(self, *args, **options)
        if (command := vars(self).get(_RECORD)) is not None:
            command.check_not_cut_short()
        return return_code

    popen.__init__ = start_and_record
    popen.wait = wait_and_check
    popen.returncode = _ReturnCode()
    _watch_signal_methods(popen)
    for name in ("__enter__", "communicate", "wait"):
        _call_before(popen, name, _note_wait)
    _call_before(popen, "__del__", _note_drop)


def _watch_asyncio() -> None:
    """Record the subprocesses that asyncio starts.

    uvloop does not use Popen. On asyncio's own loop, the Popen's record serves for both objects.
    """
    process: Any = asyncio.subprocess.Process
    start, wait, communicate = process.__init__, process.wait, process.communicate

    @wraps(start)
    def start_and_record(self: Any, transport: Any, *args: Any, **options: Any) -> None:
        start(self, transport, *args, **options)
        if (owner := _owner()) is not None:
            command = getattr(transport.get_extra_info("subprocess"), _RECORD, None)
            command = vars(self)[_RECORD] = command or record(owner, [self.pid].copy)
            if self.stdin is not None:
                stdin = ref(self.stdin)
                command.is_stdin_open = lambda: (pipe := stdin()) is not None and not pipe.is_closing()
                finalize(self, command.note_last_use).atexit = False

    @wraps(wait)
    async def wait_and_record(self: Any) -> Any:
        _note_wait(self)
        return_code = await wait(self)
        if (command := vars(self).get(_RECORD)) is not None:
            command.note_exit(return_code)
        return return_code

    @wraps(communicate)
    async def communicate_and_record(self: Any, *args: Any, **options: Any) -> Any:
        _note_wait(self)
        return await communicate(self, *args, **options)

    def read_and_record(self: Any) -> Any:
        return_code = read_return_code(self)
        if (command := vars(self).get(_RECORD)) is not None:
            command.note_exit(return_code)
        return return_code

    read_return_code = process.returncode.fget
    process.__init__ = start_and_record
    process.wait = wait_and_record
    process.communicate = communicate_and_record
    process.returncode = property(read_and_record)
    _watch_signal_methods(process)


def _note_wait(process: Any) -> None:
    """Note that code waits for a process.

    Only the wait of its own attempt counts. Other code may be watching a shared process, or closing it.
    """
    if (command := vars(process).get(_RECORD)) is None:
        return
    submitter = _SUBMITTER.get()
    waiter = RUNNING.get(None if submitter is None else submitter.context)
    if waiter is not None and waiter is command.context():
        command.note_last_use()


def _note_drop(process: Any) -> None:
    if (command := vars(process).get(_RECORD)) is not None:
        command.note_last_use()


def _call_before(process_class: type, name: str, note: Callable[[Any], None]) -> None:
    method = getattr(process_class, name)

    @wraps(method)
    def note_and_call(self: Any, *args: Any, **options: Any) -> Any:
        note(self)
        return method(self, *args, **options)

    setattr(process_class, name, note_and_call)


def _watch_signal_methods(
    process_class: type, is_running: Callable[[Any], bool] = lambda process: process.returncode is None
) -> None:
    def wrap(send: Callable[..., None]) -> Callable[..., None]:
        @wraps(send)
        def record_and_send(self: Any, *args: Any, **options: Any) -> None:
            if (command := vars(self).get(_RECORD)) is not None and is_running(self):
                command.is_signalled_by_task = True
            send(self, *args, **options)

        return record_and_send

    for name in ("send_signal", "terminate", "kill"):
        if hasattr(process_class, name):
            setattr(process_class, name, wrap(getattr(process_class, name)))


def _watch_multiprocessing() -> None:
    """Record the processes of `multiprocessing`. They are never ended, since a pool may serve other tasks."""
    from multiprocessing import popen_fork  # deferred: Windows cannot import it

    # The base class of every start method.
    popen: Any = popen_fork.Popen  # type: ignore[attr-defined, unused-ignore]
    start = popen.__init__

    @wraps(start)
    def start_and_record(self: Any, process: Any) -> None:
        start(self, process)
        if (owner := _owner()) is not None:
            vars(self)[_RECORD] = record(owner, list)

    def is_running(self: Any) -> bool:
        """Whether the process still runs.

        A pool that has lost a process terminates them all, before it has reaped that one.
        """
        from multiprocessing.connection import wait  # deferred: most workers never need it

        return self.returncode is None and not wait([self.sentinel], 0)

    popen.__init__ = start_and_record
    popen.returncode = _ReturnCode()
    _watch_signal_methods(popen, is_running)


def _watch_system() -> None:
    """Record the commands of `os.system`.

    `os.system` does not tell its process id, so that is looked up among the calling thread's children.
    """
    system = os.system

    @wraps(system)
    def run_and_record(command: Any) -> int:
        if (owner := _owner()) is None:
            return system(command)
        thread = threading.get_native_id()
        earlier = _children_of(thread)
        started = record(owner, lambda: list(_children_of(thread) - earlier))
        status = -1
        try:
            status = system(command)
        finally:
            started.note_exit(host.system_return_code(status))
        started.check_not_cut_short()
        return status

    run_and_record.__module__ = "os"  # where pickle finds it, as for `Pool.map(os.system, ...)`
    os.system = run_and_record


def _children_of(thread: int) -> set[int]:
    """Return the ids of a thread's child processes, which only Linux tells."""
    with suppress(OSError):
        return set(map(int, Path(f"/proc/self/task/{thread}/children").read_text().split()))
    return set()
