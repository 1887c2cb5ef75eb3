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

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import TypeAlias

from tq.app.context import TaskContext, context_of
from tq.app.running import RunningTask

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
