"""Finds the line of the application's code that a message should name."""

import inspect
import os
import sys
import traceback
from types import FrameType

_RUNTIME_PACKAGES = frozenset({"tq", "asyncio", "concurrent", "contextlib", "threading"})


def calling_lines() -> list[str]:
    """Return the application's calls that have led into tq, innermost first.

    There is none if an operation was given straight to `asyncio.gather`.
    """
    lines: list[str] = []
    for frame, line in traceback.walk_stack(sys._getframe()):
        if (package := _package_of(frame)) not in _RUNTIME_PACKAGES:
            lines.append(_describe(frame.f_code.co_filename, line))
        elif lines or package != "tq":
            break
    return lines


def raising_line(error: BaseException, function: object) -> str:
    """Return the innermost line of a traceback that is in the same package as the task's function."""
    package = str(getattr(function, "__module__", "")).partition(".")[0]
    lines = [
        _describe(frame.f_code.co_filename, line)
        for frame, line in traceback.walk_tb(error.__traceback__)
        if _package_of(frame) == package
    ]
    return lines[-1] if lines else ""


def first_line(function: object) -> str:
    code = getattr(inspect.unwrap(function), "__code__", None) if callable(function) else None
    return "" if code is None else _describe(code.co_filename, code.co_firstlineno)


def _package_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]


def _describe(path: str, line: int) -> str:
    return f"{os.path.basename(path)}:{line}"
