"""Reads what a task's commands write to the worker's stdout and stderr, and passes it on unchanged.

Tasks share those descriptors, so a command that would inherit one gets a pipe instead. A command that
outlives its attempt is handed to `cat`, which lasts as long as it does: with no reader, it would die of
SIGPIPE when the worker exits.
"""

from __future__ import annotations

import asyncio
import codecs
import os
import selectors
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import wraps
from typing import Any, TypeAlias

from tq.app.context import CURRENT, TaskContext

READ_BYTES = 64 * 1024
LAST_READS_MAX = 16
"""At the end of an attempt. They empty the largest pipe, and bound a command that never stops printing."""
FINISH_WAIT_S = 5.0
"""How long the end of an attempt waits for those reads, should the worker's own output be blocked."""

Keep: TypeAlias = Callable[[TaskContext, str, str, int], None]
"""Takes the attempt, the name of the stream, some text, and a number that tells concurrent streams apart."""

_readers: dict[TaskContext, set[_Reader]] = {}


class _Capture:
    pid = 0
    """A process that a task has forked could exit before its readers have passed everything on."""


def capture_commands(keep: Keep) -> None:
    """Call once. uvloop does not use Popen, so asyncio's functions are wrapped too."""
    if hasattr(selectors, "PollSelector"):  # Windows cannot wait for pipes
        _Capture.pid = os.getpid()
        subprocess.Popen.__init__ = _wrap(subprocess.Popen.__init__, keep)  # type: ignore[method-assign]
        for name in ("create_subprocess_exec", "create_subprocess_shell"):
            wrapped = _wrap_async(getattr(asyncio, name), keep, is_variadic=name.endswith("exec"))
            setattr(asyncio, name, wrapped)
            setattr(asyncio.subprocess, name, wrapped)


def finish_commands(context: TaskContext) -> None:
    """Keep what the attempt's commands have written so far, and stop reading."""
    if _readers:
        for reader in list(_readers.pop(context, ())):
            reader.finish()


def _wrap(start: Callable[..., None], keep: Keep) -> Callable[..., None]:
    @wraps(start)
    def start_and_read(self: object, *args: Any, **options: Any) -> None:
        with _redirected(options, keep, are_keywords=len(args) <= 4):  # stdout is the fifth
            start(self, *args, **options)

    return start_and_read


def _wrap_async(start: Callable[..., Any], keep: Keep, *, is_variadic: bool) -> Callable[..., Any]:
    @wraps(start)
    async def start_and_read(*args: Any, **options: Any) -> Any:
        with _redirected(options, keep, are_keywords=is_variadic or len(args) <= 2):
            return await start(*args, **options)

    return start_and_read


@contextmanager
def _redirected(options: dict[str, Any], keep: Keep, *, are_keywords: bool) -> Iterator[None]:
    """Replace the inherited streams in `options` with pipes, and close this process's ends afterwards."""
    context = CURRENT.get(None)
    with ExitStack() as stack:
        if context is not None and not context.has_ended and are_keywords and os.getpid() == _Capture.pid:
            for name, inherited in (("stdout", 1), ("stderr", 2)):
                given = options.get(name)
                if given is None or given is sys.stdout or given is sys.stderr:
                    # Without a descriptor or a thread to spare, the command runs as it was asked to.
                    with suppress(OSError, ValueError, RuntimeError):
                        target = inherited if given is None else given.fileno()
                        options[name] = _Reader(context, name, target, keep).start()
                        stack.callback(os.close, options[name])
        yield


class _Reader:
    """A thread that copies one pipe to a descriptor of the worker."""

    def __init__(self, context: TaskContext, name: str, target: int, keep: Keep) -> None:
        self._context, self._source, self._target, self._keep = context, f"subprocess {name}", target, keep
        self._decoder = codecs.getincrementaldecoder("utf-8")("replace")
        self._wakers: list[int] = []
        """The descriptor that wakes the thread. The code that pops it closes it."""
        self._is_finished = threading.Event()

    def start(self) -> int:
        """Return the pipe's writing end, which the caller must close."""
        with ExitStack() as undo:
            pipe, writing = _open_pipe(undo)
            wakeup, waker = _open_pipe(undo)
            self._wakers.append(waker)
            if self._context.unfinished_lines is None:
                self._context.unfinished_lines = {}
            siblings = _readers.setdefault(self._context, set())
            siblings.add(self)
            undo.callback(siblings.discard, self)
            arguments = pipe, wakeup, siblings
            thread = threading.Thread(target=self._run, args=arguments, name="tq-command-output", daemon=True)
            # From here they are the thread's, even if this one is interrupted while it waits for the start.
            owned = undo.pop_all()
        try:
            thread.start()
        except RuntimeError:
            owned.close()
            raise
        except BaseException:
            os.close(writing)
            raise
        return writing

    def finish(self) -> None:
        self._wake()
        self._is_finished.wait(FINISH_WAIT_S)

    def _wake(self) -> None:
        with suppress(IndexError):
            waker = self._wakers.pop()
            with suppress(OSError):
                os.write(waker, b"\0")  # a forked process may hold a copy, so closing is not enough
            os.close(waker)

    def _run(self, pipe: int, wakeup: int, siblings: set[_Reader]) -> None:
        copier = None
        try:
            if self._read_until_woken(pipe, wakeup):
                copier = self._hand_over(pipe)
        finally:
            self._wake()
            os.close(pipe)
            os.close(wakeup)
            siblings.discard(self)
            self._is_finished.set()
        if copier is not None:
            copier.wait()

    def _read_until_woken(self, pipe: int, wakeup: int) -> bool:
        """Return whether a process can still write to the pipe."""
        with selectors.PollSelector() as selector:
            selector.register(pipe, selectors.EVENT_READ)
            selector.register(wakeup, selectors.EVENT_READ)
            reads_left = LAST_READS_MAX + 1  # the last one finds the end
            while reads_left:
                ready = {key.fd for key, _ in selector.select()}
                if pipe not in ready:
                    break
                reads_left -= wakeup in ready
                data = os.read(pipe, READ_BYTES)
                self._keep(self._context, self._source, self._decoder.decode(data) if data else "\n", pipe)
                if not data:
                    return False
                self._pass_on(data)
        return True

    def _hand_over(self, pipe: int) -> subprocess.Popen[bytes] | None:
        try:
            return subprocess.Popen(
                ["cat"], stdin=pipe, stdout=self._target, stderr=subprocess.DEVNULL, start_new_session=True
            )
        except OSError:
            self._is_finished.set()
            while data := os.read(pipe, READ_BYTES):
                self._pass_on(data)
            return None

    def _pass_on(self, data: bytes) -> None:
        with suppress(OSError):  # as for a log line
            while data:
                data = data[os.write(self._target, data) :]


def _open_pipe(undo: ExitStack) -> tuple[int, int]:
    ends = os.pipe()
    for end in ends:
        undo.callback(os.close, end)
    return ends
