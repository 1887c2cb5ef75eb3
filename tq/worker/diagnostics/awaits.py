"""Follows a task or thread to where it is stuck: through generators, other tasks and executor threads.

asyncio has no public way to do this, so it reads private attributes and local variables. Where one is
missing, the chain ends there. It runs outside the task's thread, which goes on meanwhile.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import gc
import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import cached_property
from itertools import islice
from types import AsyncGeneratorType, CoroutineType, FrameType, GeneratorType
from typing import Any, NamedTuple

TASKS_MAX = 200
"""Tasks and futures followed for one stack."""
DEPTH_MAX = 1_000
"""Awaits followed in one task."""

_WRAPPERS = ("async_generator_asend", "async_generator_athrow", "anext_awaitable", "coroutine_wrapper")
"""Awaitables without attributes. The first object that each refers to is the one it drives."""
_POOL_CALLS = ("concurrent.futures.thread._WorkItem.run", "asgiref.current_thread_executor._WorkItem.run")
_IDLE_LOOP_MODULES = ("selectors", "asyncio.runners")
"""Where a thread is while its loop waits. uvloop has no frames of its own."""
_MAIN_TASKS = {
    "asyncio.runners.Runner.run": "task",
    "asyncio.base_events.BaseEventLoop.run_until_complete": "future",
}
"""Functions that run a loop, and the variable that holds its main task."""
_ASYNC_TO_SYNC = {"asgiref.sync.AsyncToSync.__call__": "loop_future"}
"""Django runs an async task with this, on a loop in another thread."""


class Frame(NamedTuple):
    path: str
    line: int
    function: str

    @classmethod
    def of(cls, frame: FrameType) -> Frame:
        return cls(frame.f_code.co_filename, frame.f_lineno or 0, frame.f_code.co_name)


def task_chains(task: asyncio.Task[Any]) -> list[list[Frame]]:
    """Return the frames, outermost first, from the task to each place for which it waits."""
    return list(_Walk().follow([], [task], []))


def thread_chains(ident: int | None) -> list[list[Frame]]:
    """The same for a thread. It has one chain, unless it waits for async code."""
    return list(_Walk().follow(*_split_thread(_call_chain(sys._current_frames().get(ident or 0))), []))


class _Walk:
    def __init__(self) -> None:
        self._seen: set[object] = set()

    def follow(
        self, frames: list[FrameType], awaited: Iterable[object], above: list[Frame]
    ) -> Iterator[list[Frame]]:
        chain = [*above, *map(Frame.of, frames)]
        is_leaf = True
        for each in awaited:
            if len(self._seen) < TASKS_MAX and _is_pending(each) and each not in self._seen:
                self._seen.add(each)
                is_leaf = False
                yield from self.follow(*self._step(each), chain)
        if is_leaf:
            yield chain

    def _step(self, future: object) -> tuple[list[FrameType], Iterable[object]]:
        """Return a future's own frames, and the futures that it waits for."""
        if isinstance(future, concurrent.futures.Future):
            return _split_thread(self._pool_calls.get(future, []))
        if not isinstance(future, asyncio.Task):
            return [], _sources(future)
        coroutine = future.get_coro()
        if getattr(coroutine, "cr_running", False):
            outermost = getattr(coroutine, "cr_frame", None)
            return next(
                (each[each.index(outermost) :] for each in self._threads if outermost in each), []
            ), ()
        links = list(islice(_links(coroutine), DEPTH_MAX))
        return [frame for _, frame in links], _members(links) or [getattr(future, "_fut_waiter", None)]

    @cached_property
    def _threads(self) -> list[list[Any]]:
        return [_call_chain(frame) for frame in sys._current_frames().values()]

    @cached_property
    def _pool_calls(self) -> dict[object, list[FrameType]]:
        """The frames of each call that an executor's thread is running, by its future."""
        calls = {}
        for frames in self._threads:
            for position, frame in enumerate(frames):
                if _name(frame) in _POOL_CALLS:
                    calls[getattr(frame.f_locals.get("self"), "future", None)] = frames[position + 1 :]
        return calls


def _call_chain(innermost: FrameType | None) -> list[FrameType]:
    frames = []
    while innermost is not None:
        frames.append(innermost)
        innermost = innermost.f_back
    return frames[::-1]


def _split_thread(frames: list[FrameType]) -> tuple[list[FrameType], Iterable[object]]:
    """Cut a thread's frames where it waits for async code, and return that code's future too."""
    is_idle = bool(frames) and frames[-1].f_globals.get("__name__") in _IDLE_LOOP_MODULES
    variables = _ASYNC_TO_SYNC | _MAIN_TASKS if is_idle else _ASYNC_TO_SYNC
    for position, frame in enumerate(frames):
        if (name := variables.get(_name(frame))) and _is_pending(future := frame.f_locals.get(name)):
            return frames[: position + 1], [future]
    return frames, ()


def _is_pending(future: object) -> bool:
    return isinstance(future, asyncio.Future | concurrent.futures.Future) and not future.done()


def _name(frame: FrameType) -> str:
    return f"{frame.f_globals.get('__name__')}.{frame.f_code.co_qualname}"


def _links(awaited: object) -> Iterator[tuple[object, FrameType]]:
    """Yield each suspended coroutine or generator with its frame. `Task.get_stack` gives only the first."""
    while True:
        link, frame = awaited, None
        if isinstance(link, CoroutineType):
            frame, awaited = link.cr_frame, link.cr_await
        elif isinstance(link, AsyncGeneratorType):
            frame, awaited = link.ag_frame, link.ag_await
        elif isinstance(link, GeneratorType):
            frame, awaited = link.gi_frame, link.gi_yieldfrom
        elif type(link).__name__ in _WRAPPERS:
            awaited = next(iter(gc.get_referents(link)), None)
            continue
        if frame is None:
            return
        yield link, frame


def _members(links: list[tuple[object, FrameType]]) -> list[object]:
    """Return the futures of an asyncio function that waits for them through a future of its own."""
    for position, (_, frame) in enumerate(links):
        found: Any = None
        match _name(frame):
            case "asyncio.taskgroups.TaskGroup.__aexit__":
                found = getattr(frame.f_locals.get("self"), "_tasks", None)
            case "asyncio.tasks._wait":
                found = frame.f_locals.get("fs")
            case "asyncio.tasks.wait_for":  # from Python 3.12, it awaits its argument directly
                found = [each for each in [frame.f_locals.get("fut")] if asyncio.isfuture(each)]
            case "asyncio.tasks._AsCompletedIterator._wait_for_one":
                found = getattr(frame.f_locals.get("self"), "_todo", None)
            case "asyncio.tasks.as_completed.<locals>._wait_for_one":  # before Python 3.13
                for each in gc.get_referents(links[position - 1][0]):
                    if isinstance(each, GeneratorType) and each.__name__ == "as_completed":
                        found = getattr(each.gi_frame, "f_locals", {}).get("todo")
        if found:
            return list(found)
    return []


def _sources(future: object) -> Iterator[object]:
    """Yield the futures whose results complete this one, for `gather`, `shield` and `run_in_executor`."""
    yield from getattr(future, "_children", ())
    for callback, _ in getattr(future, "_callbacks", None) or ():
        if getattr(callback, "__module__", None) in ("asyncio.tasks", "asyncio.futures"):
            with suppress(AttributeError, ValueError):
                cells = dict(zip(callback.__code__.co_freevars, callback.__closure__ or (), strict=True))
                yield from (cells[name].cell_contents for name in ("inner", "source") if name in cells)
