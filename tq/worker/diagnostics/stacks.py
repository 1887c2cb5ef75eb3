"""Reads and formats the stack of a running handler. It never includes the value of a variable."""

from __future__ import annotations

import asyncio
import linecache
import os
import re
import sys
from collections.abc import Sequence
from itertools import dropwhile
from types import FrameType
from typing import Any, NamedTuple

import tq

HEADING = "Stack (most recent call last):"
FRAMES_MAX = 60
"""A deeper stack loses its middle."""
SOURCE_CHARS_MAX = 160

_PACKAGE = os.path.dirname(tq.__file__) + os.sep
_INVOKE, _BUILTIN = (os.path.join(_PACKAGE, "worker", name) for name in ("invoke.py", "builtin.py"))
_RUNNER = re.compile(
    r"^<frozen |/python3[^/]*/(asyncio/|concurrent/|(threading|contextlib|runpy|selectors)\.py)"
    r"|-packages/(celery|django/tasks|django_tasks|asgiref|sentry_sdk|opentelemetry|uvloop)/"
)
"""Libraries that stand between the worker and a handler."""


class Frame(NamedTuple):
    path: str
    line: int
    function: str


def thread_stack(ident: int | None) -> str:
    """If the thread waits in an event loop of the handler's own, return what that loop runs instead."""
    frames: list[FrameType] = []
    frame = sys._current_frames().get(ident or 0)
    is_waiting = frame is not None and frame.f_globals.get("__name__") == "selectors"
    while frame is not None:
        if is_waiting and frame.f_code is asyncio.BaseEventLoop.run_until_complete.__code__:
            task = frame.f_locals.get("future")
            if isinstance(task, asyncio.Task) and (stack := task_stack(task)):
                return stack
        frames.append(frame)
        frame = frame.f_back
    return format_stack([_describe(each) for each in reversed(frames)])


def task_stack(task: asyncio.Task[Any]) -> str:
    """Return the chain of awaits of a suspended task. `Task.get_stack` gives only the outermost."""
    frames = []
    awaited: object = task.get_coro()
    while (frame := getattr(awaited, "cr_frame", None) or getattr(awaited, "gi_frame", None)) is not None:
        frames.append(_describe(frame))
        awaited = getattr(awaited, "cr_await", None) or getattr(awaited, "gi_yieldfrom", None)
    return format_stack(frames)


def format_stack(frames: Sequence[Frame]) -> str:
    """Format frames, outermost first, from the handler on. The result is empty if no handler runs."""
    starts = [position + 1 for position, frame in enumerate(frames) if frame.path == _INVOKE]
    called = frames[starts[-1] :] if starts else frames
    outside = [frame for frame in called if frame.path == _BUILTIN or not frame.path.startswith(_PACKAGE)]
    shown = list(dropwhile(lambda frame: _RUNNER.search(frame.path), outside))
    if not shown and starts:
        shown = list(called)  # it is in a framework, before or after the handler
    if len(shown) <= FRAMES_MAX:
        return "\n".join([HEADING, *map(_format_frame, shown)]) if shown else ""
    half = FRAMES_MAX // 2
    gap = f"  ... {len(shown) - FRAMES_MAX} frames left out ..."
    return "\n".join([HEADING, *map(_format_frame, shown[:half]), gap, *map(_format_frame, shown[-half:])])


def _describe(frame: FrameType) -> Frame:
    return Frame(frame.f_code.co_filename, frame.f_lineno or 0, frame.f_code.co_name)


def _format_frame(frame: Frame) -> str:
    text = f'  File "{frame.path}", line {frame.line}, in {frame.function}'
    if source := linecache.getline(frame.path, frame.line).strip():
        text += f"\n    {source[:SOURCE_CHARS_MAX]}"
    return text.encode("utf-8", "replace").decode()
