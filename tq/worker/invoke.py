"""Calling a handler: arguments in, middleware around, an Ending out. Never raises, whatever the handler does."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, TypeVar, cast

from tq.app.context import CURRENT, TaskContext
from tq.app.middleware import wrap_async, wrap_sync
from tq.app.serialization import unpack_arguments
from tq.telemetry.tracing import run_span
from tq.worker.attempt import AttemptResult, result_from_exception, result_from_value

if TYPE_CHECKING:
    from tq.app.app import App
    from tq.app.definition import Definition

T = TypeVar("T")


async def invoke_async(
    app: App, definition: Definition, context: TaskContext, payload: bytes
) -> AttemptResult:
    """Run an async handler in the current asyncio task.

    CancelledError too becomes an Ending: whoever cancelled knows why and replaces the cause.
    """
    CURRENT.set(context)
    ending: AttemptResult | None = None
    try:
        with run_span(context.delivery) as ended:
            ending = await _run_async(app, definition, context, payload)
            ended(ending.cause)
    except BaseException as error:  # noqa: BLE001  not the handler's: a stop at the last moment, or somebody's tracer
        return ending or result_from_exception(error)
    return ending


async def _run_async(app: App, definition: Definition, context: TaskContext, payload: bytes) -> AttemptResult:
    try:
        call = cast("Callable[[], Awaitable[object]]", _bound(definition, payload))
        if app.async_middleware:
            call = wrap_async(app.async_middleware, call, context)
        return result_from_value(definition, await call())
    except BaseException as error:  # noqa: BLE001  the handler's error, whatever it is, is the task's and not the worker's
        return result_from_exception(error)


def invoke_sync(app: App, definition: Definition, context: TaskContext, payload: bytes) -> AttemptResult:
    """Run a handler in the current thread; a coroutine function gets an event loop for this one call."""
    if definition.is_coroutine:
        try:
            return asyncio.run(invoke_async(app, definition, context, payload))
        except BaseException as error:  # noqa: BLE001  a Stopped that hits the loop instead of the handler
            return result_from_exception(error)
    CURRENT.set(context)
    ending: AttemptResult | None = None
    try:
        with run_span(context.delivery) as ended:
            ending = _run_sync(app, definition, context, payload)
            ended(ending.cause)
    except BaseException as error:  # noqa: BLE001  as above
        return ending or result_from_exception(error)
    return ending


def _run_sync(app: App, definition: Definition, context: TaskContext, payload: bytes) -> AttemptResult:
    try:
        call = _bound(definition, payload)
        if app.sync_middleware:
            call = wrap_sync(app.sync_middleware, call, context)
        return result_from_value(definition, call())
    except BaseException as error:  # noqa: BLE001  as above
        return result_from_exception(error)


def _bound(definition: Definition, payload: bytes) -> Callable[[], object]:
    if definition.is_raw:
        return partial(definition.function, payload)
    args, kwargs = unpack_arguments(payload)
    return partial(definition.function, *args, **kwargs)


def run_until_done(loop: asyncio.AbstractEventLoop, task: asyncio.Task[T]) -> T:
    """Turn a loop that outlives its handlers until this task is done, whatever others on it raise.

    A SystemExit stops the loop it is raised on. From a task that a handler started it reaches whoever awaits that task all
    the same, and is nobody else's end.
    """
    while not task.done():
        with suppress(SystemExit, KeyboardInterrupt):
            loop.run_until_complete(task)
    return task.result()
