"""Reads and formats the stack of a running handler. It never includes the value of a variable."""

import asyncio
import linecache
import os
import re
from collections import Counter
from collections.abc import Sequence
from itertools import dropwhile, takewhile
from typing import Any

import tq
from tq.app.interpreter.asyncio_internals import Frame, task_chains, thread_chains

HEADING = "Stack (most recent call last):"
FRAMES_MAX = 60
"""The most frames that are shown. A deeper stack loses its middle."""
BRANCHES_MAX = 4
"""The most stacks that are shown for an asyncio task that awaits several others."""
SOURCE_CHARS_MAX = 160

_PACKAGE = os.path.dirname(tq.__file__) + os.sep
_INVOKE = os.path.join(_PACKAGE, "worker", "calls", "invoke.py")
_BUILTIN = os.path.join(_PACKAGE, "worker", "builtin.py")
_FRAME = re.compile(r'^  File "(.*)", line (\d+), in (.*)$', re.MULTILINE)
_BRANCH = re.compile(r"^It awaits \d+ tasks? at:$", re.MULTILINE)
_RUNNER = re.compile(
    r"^<frozen |/python3[^/]*/(asyncio/|concurrent/|(threading|contextlib|runpy|selectors)\.py)"
    r"|-packages/(celery|django/tasks|django_tasks|asgiref|sentry_sdk|opentelemetry|uvloop)/"
)
"""Matches the paths of the libraries whose frames lie between the worker's and a handler's."""


def thread_stack(ident: int | None) -> str:
    return _format_chains(thread_chains(ident))


def task_stack(task: asyncio.Task[Any]) -> str:
    return _format_chains(task_chains(task))


def _format_chains(found: list[list[Frame]]) -> str:
    """Format a task's stacks. If a handler waits in several places, their common frames are shown once."""
    counts = Counter(tuple(_handler_frames(chain)) for chain in found)
    # A dead letter's location is the last frame, so the likeliest cause goes last, in a repeatable order.
    chains = sorted(counts, key=lambda chain: (not _is_asleep(chain), counts[chain], chain))
    if len(chains) == 1:
        return _format_single(chains[0])
    shared = len(list(takewhile(lambda level: len(set(level)) == 1, zip(*chains, strict=False))))
    branches = [chain for chain in chains if len(chain) > shared]
    shown = branches[-BRANCHES_MAX:]
    frames_max = FRAMES_MAX // (len(shown) + 1)
    lines = [HEADING, *_format_frames(chains[0][:shared], frames_max)]
    if len(branches) > len(shown):
        lines.append(f"  ... {len(branches) - len(shown)} other places left out ...")
    for chain in shown:
        lines.append(f"It awaits {counts[chain]} task{'s' if counts[chain] > 1 else ''} at:")
        lines += _format_frames(chain[shared:], frames_max)
    return "\n".join(lines)


def format_stack(frames: Sequence[Frame]) -> str:
    """Format frames, outermost first, from the handler on. The result is empty if no handler runs."""
    return _format_single(_handler_frames(frames))


def chains_in(stack: str) -> list[list[Frame]]:
    """Parse a formatted stack back into frames, with one list for each place at which the task waits."""
    shared, *branches = (
        [Frame(path, int(line), function) for path, line, function in _FRAME.findall(part)]
        for part in _BRANCH.split(stack)
    )
    return [chain for branch in branches or [[]] if (chain := shared + branch)]


def _handler_frames(frames: Sequence[Frame]) -> Sequence[Frame]:
    starts = [position + 1 for position, frame in enumerate(frames) if frame.path == _INVOKE]
    called = frames[starts[-1] :] if starts else frames
    outside = [frame for frame in called if frame.path == _BUILTIN or not frame.path.startswith(_PACKAGE)]
    shown = list(dropwhile(lambda frame: _RUNNER.search(frame.path), outside))
    return called if starts and not shown else shown  # it is in a framework, before or after the handler


def _is_asleep(chain: Sequence[Frame]) -> bool:
    return bool(chain) and (chain[-1].path, chain[-1].function) == (asyncio.tasks.__file__, "sleep")


def _format_single(frames: Sequence[Frame]) -> str:
    return "\n".join([HEADING, *_format_frames(frames, FRAMES_MAX)]) if frames else ""


def _format_frames(frames: Sequence[Frame], frames_max: int) -> list[str]:
    if len(frames) <= frames_max:
        return [*map(format_frame, frames)]
    half = frames_max // 2
    gap = f"  ... {len(frames) - 2 * half} frames left out ..."
    return [*map(format_frame, frames[:half]), gap, *map(format_frame, frames[-half:])]


def format_frame(frame: Frame, before_source: str = "\n    ") -> str:
    text = f'  File "{frame.path}", line {frame.line}, in {frame.function}'
    if source := linecache.getline(frame.path, frame.line).strip():
        text += before_source + source[:SOURCE_CHARS_MAX]
    return text.encode("utf-8", "replace").decode()
