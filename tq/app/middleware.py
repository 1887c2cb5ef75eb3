"""Middleware wraps handler calls. The first one added is the outermost.

    @app.middleware
    async def timed(call, ctx):
        started = time.monotonic()
        try:
            return await call()
        finally:
            ctx.logger.info("took", seconds=time.monotonic() - started)

An `async def` wraps async handlers and a `def` wraps sync handlers; add one of each to cover both. A
middleware's exception becomes the task's error, and its return value the task's result. When a
durable wait suspends the task, `call()` returns a `Snooze`.
"""

from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from typing import TypeAlias

from tq.app.context import TaskContext, context_of
from tq.app.running import RunningTask
from tq.app.tasks.definition import Definition

type AsyncCall = Callable[[], Awaitable[object]]
type SyncCall = Callable[[], object]
AsyncMiddleware: TypeAlias = Callable[[AsyncCall, TaskContext], Awaitable[object]]
SyncMiddleware: TypeAlias = Callable[[SyncCall, TaskContext], object]


def wrap_async(layers: Sequence[AsyncMiddleware], call: AsyncCall, running: RunningTask) -> AsyncCall:
    for layer in reversed(layers):
        call = partial(layer, call, context_of(running))
    return call


def wrap_sync(layers: Sequence[SyncMiddleware], call: SyncCall, running: RunningTask) -> SyncCall:
    for layer in reversed(layers):
        call = partial(layer, call, context_of(running))
    return call


def describe_missing(
    sync_layers: Sequence[object], async_layers: Sequence[object], definitions: Iterable[Definition]
) -> str:
    """Name a task that would run without the application's middleware, and show the one to add."""
    has_sync, has_async = (any(map(_is_applications, layers)) for layers in (sync_layers, async_layers))
    skipped = [each.name for each in definitions if each.is_coroutine != has_async]
    if has_sync == has_async or not skipped:
        return ""
    kind, call = ("def", "call()") if has_async else ("async def", "await call()")
    return (
        f"no middleware wraps the `{kind}` tasks, such as {skipped[0]}; add one that does for them what the"
        f" others do, or only calls them:\n\n@app.middleware\n{kind} wrap(call, ctx):\n    return {call}"
    )


def _is_applications(layer: object) -> bool:
    """Whether a middleware is the application's own, and not one that tq adds for Django."""
    return not str(getattr(layer, "__module__", "")).startswith("tq.")
