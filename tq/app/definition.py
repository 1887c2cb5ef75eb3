"""Task definitions: a function and how a worker runs it."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Literal, get_args

from tq.app.options import SubmitOptions
from tq.clock import SystemClock
from tq.errors import BadRequest
from tq.task import NAME_CHARS_MAX

if TYPE_CHECKING:
    from tq.app.cron import Cron

Kind = Literal["auto", "async", "thread", "process"]
TRIAL_ID = "00000000-0000-7000-8000-000000000000"


@dataclass(frozen=True, eq=False)
class Definition:
    """One task type. Compared by identity.

    kind: the executor as declared, possibly `auto`.
    lane: the resolved executor. A coroutine function outside the async executor gets its own event loop.
    is_raw: the function takes and returns bytes.
    aliases: earlier names, which workers also serve.
    cron: the schedule of a periodic task.
    """

    name: str
    function: Callable[..., object]
    kind: Kind
    lane: str
    is_coroutine: bool
    is_raw: bool
    options: SubmitOptions
    aliases: tuple[str, ...] = ()
    cron: Cron | None = None


def define(
    function: Callable[..., object],
    *,
    name: str | None,
    kind: Kind,
    is_raw: bool,
    options: SubmitOptions,
    aliases: tuple[str, ...] = (),
    cron: Cron | None = None,
) -> Definition:
    """Validate and build a definition. Raises BadRequest naming the task."""
    name = name or default_name(function)
    if cron is not None:
        _check_no_arguments(name, function)
    for each in (name, *aliases):
        if not 1 <= len(each) <= NAME_CHARS_MAX:
            raise BadRequest(
                f"task name {each!r} has {len(each)} characters; 1 to {NAME_CHARS_MAX} are allowed"
            )
    is_coroutine = inspect.iscoroutinefunction(function)
    # Build a trial task so that invalid options fail at decoration time, before the first send.
    try:
        options.task(name, b"", new_id=TRIAL_ID, clock=SystemClock())
    except BadRequest as error:
        raise BadRequest(f"task {name!r}: {error.text}") from error
    return Definition(
        name=name,
        function=function,
        kind=kind,
        lane=lane_of(name, kind, is_coroutine),
        is_coroutine=is_coroutine,
        is_raw=is_raw,
        options=options,
        aliases=aliases,
        cron=cron,
    )


def _check_no_arguments(name: str, function: Callable[..., object]) -> None:
    try:
        inspect.signature(function).bind()
    except TypeError as error:
        raise BadRequest(f"task {name!r}: {error}; a periodic task takes no arguments") from None


def lane_of(name: str, kind: str, is_coroutine: bool) -> str:
    """Resolve `kind` to an executor. Raises BadRequest if it is unknown or cannot run the function."""
    if kind not in get_args(Kind):
        raise BadRequest(f"task {name!r}: kind {kind!r} is not one of {', '.join(get_args(Kind))}")
    if kind == "auto":
        return "async" if is_coroutine else "thread"
    if kind == "async" and not is_coroutine:
        raise BadRequest(
            f"task {name!r}: kind 'async' needs an async def; a sync function would block the loop"
        )
    return kind


def in_lane_of(definition: Definition, kind: Kind) -> Definition:
    """Apply the worker's --kind to a task declared `auto`, if that executor can run it."""
    if definition.kind != "auto" or kind == "auto" or (kind == "async" and not definition.is_coroutine):
        return definition
    return replace(definition, lane=kind)


def default_name(function: Callable[..., object]) -> str:
    """Return `module.qualname`.

    A script's module name replaces `__main__`, so that `tq-worker script:app` derives the same name.
    """
    module = function.__module__
    if module == "__main__":
        main = sys.modules["__main__"]
        spec = getattr(main, "__spec__", None)
        path = getattr(main, "__file__", None)
        module = spec.name if spec else Path(path).stem if path else module
    return f"{module}.{function.__qualname__}"
