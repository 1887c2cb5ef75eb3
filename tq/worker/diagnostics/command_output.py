"""Copies what a task's subprocesses write to the worker's stdout and stderr, and passes it on unchanged.

Tasks share those descriptors, so a command that would inherit one gets a pipe to the relay instead. That must
not change what a program does, so a stream is left alone if:

- it is not the worker's own, because the task may read that file as soon as the command has ended;
- it is a terminal, because a command can tell that from a pipe;
- the command is detached from the worker;
- descriptors are scarce, or the relay is full or cannot start.
"""

import asyncio
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial, wraps
from typing import Any

from tq import host
from tq.app.interpreter.shared_locks import new_shared_lock
from tq.app.running import RUNNING, RunningTask
from tq.worker.diagnostics.relay_link import RelayLink

STARTING_MAX = 32
"""The most output pipes that this process holds at once, for subprocesses that are starting."""

type Keep = Callable[[RunningTask, str, str, int], None]
"""A function that stores a subprocess's output, given the attempt, stream name, text and stream number."""


class _Capture:
    """The state of capturing, which is process-wide like the streams."""

    pid = 0
    """The process that owns the relay. One that a task has forked must not use its parent's."""
    own_files: frozenset[tuple[int, int]] = frozenset()
    relay: RelayLink | None = None
    can_start_relay = True
    lock = new_shared_lock()


_starting: set[int] = set()
_streams: dict[RunningTask, list[tuple[RelayLink, int]]] = {}


def note_own_streams() -> None:
    """Record which files are the worker's own stdout and stderr, so that only those are captured."""
    with suppress(OSError):
        _Capture.own_files = frozenset(map(_file_of, (1, 2)))


def capture_commands(keep: Keep) -> None:
    """Capture the output of the tasks' subprocesses.

    Call once. uvloop does not use Popen, so asyncio's functions are wrapped too.
    """
    if host.CAN_SEND_DESCRIPTORS:
        _Capture.pid = os.getpid()
        subprocess.Popen.__init__ = _wrap(subprocess.Popen.__init__, keep)  # type: ignore[method-assign]
        for name in ("create_subprocess_exec", "create_subprocess_shell"):
            wrapped = _wrap_async(getattr(asyncio, name), keep, is_variadic=name.endswith("exec"))
            setattr(asyncio, name, wrapped)
            setattr(asyncio.subprocess, name, wrapped)


def finish_commands(context: RunningTask) -> None:
    """Store what the attempt's subprocesses have written so far, and stop capturing their output."""
    if _streams and (streams := _streams.pop(context, None)):
        relay = streams[-1][0]  # any earlier one has exited
        relay.finish([number for each, number in streams if each is relay])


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
    context = RUNNING.get(None)
    is_wanted = are_keywords and os.getpid() == _Capture.pid and not _is_detached(options)
    with ExitStack() as stack:
        if is_wanted and context is not None and not context.has_ended:
            for name, inherited in (("stdout", 1), ("stderr", 2)):
                given = options.get(name)
                if given is None or given is sys.stdout or given is sys.stderr:
                    with suppress(OSError, ValueError, AttributeError):  # the command runs as it was asked to
                        target = inherited if given is None else given.fileno()
                        on_text = partial(keep, context, f"subprocess {name}")
                        if (pipe := _open_pipe(context, target, on_text, stack)) is not None:
                            options[name] = pipe
        yield


def _is_detached(options: dict[str, Any]) -> bool:
    """Whether these Popen options may detach the subprocess from the worker, so its output is not captured.

    A `preexec_fn` is usually `os.setsid`, and may do anything to the streams.
    """
    return bool(options.get("start_new_session") or options.get("preexec_fn")) or (
        options.get("process_group") is not None
    )


def _open_pipe(
    context: RunningTask, target: int, on_text: Callable[[str, int], None], stack: ExitStack
) -> int | None:
    """Return the writing end of a pipe to `target`, which `stack` closes, or None to leave it alone."""
    if _file_of(target) not in _Capture.own_files or os.isatty(target) or len(_starting) >= STARTING_MAX:
        return None
    descriptors_max = os.sysconf("SC_OPEN_MAX")
    with ExitStack() as reading, ExitStack() as writing:
        pipe, end = os.pipe()
        reading.callback(os.close, pipe)
        writing.callback(os.close, end)
        # A new descriptor has the lowest free number, so that many are in use.
        if end > descriptors_max // 2 or (relay := _find_relay(descriptors_max)) is None:
            return None
        if (number := relay.open(pipe, target, on_text)) is None:
            return None
        if context.unfinished_lines is None:
            context.unfinished_lines = {}
        with _Capture.lock:
            still_open = [(link, each) for link, each in _streams.get(context, ()) if link.is_open(each)]
            _streams[context] = [*still_open, (relay, number)]
        writing.callback(_starting.discard, end)
        _starting.add(end)
        stack.enter_context(writing.pop_all())
    return end


def _find_relay(descriptors_max: int) -> RelayLink | None:
    """Return the process that relays subprocess output, and start it if it is not running.

    None if it cannot.
    """
    with _Capture.lock:
        if _Capture.can_start_relay and not (_Capture.relay and _Capture.relay.is_connected):
            _Capture.relay = None
            try:
                _Capture.relay = RelayLink(descriptors_max)
            except RuntimeError, subprocess.SubprocessError:  # an OSError, such as EAGAIN, may pass
                _Capture.can_start_relay = False
        return _Capture.relay


def _file_of(descriptor: int) -> tuple[int, int]:
    status = os.fstat(descriptor)
    return status.st_dev, status.st_ino
