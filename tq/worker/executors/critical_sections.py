"""Finds the code in which an asynchronous exception would harm the other tasks of a worker.

Such an exception between taking a lock and the `try` that releases it leaves the lock held forever. In an
import it can do that to the interpreter's import lock, or leave a package half initialized.
"""

import dis
from collections.abc import Sequence
from enum import Enum, auto
from functools import lru_cache
from types import CodeType, FrameType

from tq.app.resources.waits import Latch
from tq.client.sync.connection import ThreadWaiter
from tq.client.sync.waits import Signal
from tq.clock import sleep_interruptibly

CODE_OBJECTS_MAX = 256

_IMPORT_MACHINERY = "<frozen importlib._bootstrap>"
_CLEANUP_METHODS = frozenset({"__enter__", "__exit__", "__aenter__", "__aexit__", "__del__"})
_LOCK_CALLS = frozenset(
    {"acquire", "release", "__enter__", "__exit__"}
    | {"_acquire_restore", "_release_save", "_acquireLock", "_releaseLock"}  # in `threading` and `logging`
)
_WITH_OPCODE = dis.opmap.get("LOAD_SPECIAL")
"""The opcode that begins a `with` block.

`with` uses an ordinary call for `__enter__`, so it has the same gap as `acquire`.
"""
_SLEEPS = frozenset(
    {"Condition.wait", "Thread._wait_for_tstate_lock"}
    | {sleep.__qualname__ for sleep in (Latch.wait, Signal.wait, ThreadWaiter.sleep, sleep_interruptibly)}
)
"""The functions that call `acquire` only to sleep, so that an exception there harms no other thread."""


class Section(Enum):
    ORDINARY = auto()
    CLEANUP = auto()
    """The thread is in cleanup code, which is usually brief but need not end.

    That is a method of a lock or context manager, a finalizer, or a repeated line that uses a lock.
    """
    CRITICAL = auto()
    """The thread is in the import machinery, or on the very line that takes or releases a lock."""


def section_of(frames: Sequence[FrameType]) -> Section:
    """Classify the place where a thread would receive an exception now. The innermost frame comes last.

    The code of a module that is being imported is classified like any other; see `module_being_imported`.
    """
    frames = frames[_start_of_module(frames) :]
    last = frames[-1]
    if any(frame.f_code.co_filename == _IMPORT_MACHINERY for frame in frames):
        return Section.CRITICAL
    if _is_at_lock(last) and not is_repeating_loop(last):
        return Section.CRITICAL
    if any(frame.f_code.co_name in _CLEANUP_METHODS or _is_at_lock(frame) for frame in frames):
        return Section.CLEANUP
    return Section.ORDINARY


def is_repeating_loop(frame: FrameType) -> bool:
    return "BACKWARD" in dis.opname[frame.f_code.co_code[frame.f_lasti]]


def module_being_imported(frames: Sequence[FrameType]) -> str:
    """Return the file of the innermost module whose code an import is running, or an empty string."""
    start = _start_of_module(frames)
    return frames[start].f_code.co_filename if start else ""


def _start_of_module(frames: Sequence[FrameType]) -> int:
    """Return the index of the frame of the innermost module that is being imported, or 0."""
    for position in range(len(frames) - 1, 0, -1):
        caller, code = frames[position - 1].f_code, frames[position].f_code
        if caller.co_filename == _IMPORT_MACHINERY and code.co_name == "<module>":
            return position
    return 0


def _is_at_lock(frame: FrameType) -> bool:
    return frame.f_lineno in _lock_lines(frame.f_code)


@lru_cache(CODE_OBJECTS_MAX)
def _lock_lines(code: CodeType) -> frozenset[int | None]:
    names = _LOCK_CALLS - {"acquire"} if code.co_qualname in _SLEEPS else _LOCK_CALLS
    if names.isdisjoint(code.co_names) and _WITH_OPCODE not in [*code.co_code[::2]]:
        return frozenset()  # disassembling a whole stack would stall the main loop
    instructions = list(dis.get_instructions(code))
    return frozenset(
        each.positions.lineno
        for at, each in enumerate(instructions)
        if each.positions
        and (
            each.opcode == _WITH_OPCODE
            or (each.opcode in dis.hasname and each.argval in names and _is_called(each, instructions[at:]))
        )
    )


def _is_called(name: dis.Instruction, following: Sequence[dis.Instruction]) -> bool:
    """Whether the smallest expression that begins with a name or an attribute is a call."""
    span = name.positions
    if span is None or span.col_offset is None:  # -X no_debug_ranges
        return True
    larger = [
        each
        for each in following
        if each.positions and each.positions != span and _start_of(each.positions) == _start_of(span)
    ]
    return any(each.opname.startswith("CALL") and each.positions == larger[0].positions for each in larger)


def _start_of(span: dis.Positions) -> tuple[int | None, int | None]:
    return span.lineno, span.col_offset
