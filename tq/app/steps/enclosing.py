"""Tells which steps the calling code is inside."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

from tq.app.running import RunningTask
from tq.app.steps.deploys.fingerprinting import IS_OPTIONAL
from tq.app.steps.keys import Key

ENCLOSING: ContextVar[tuple[Key, ...]] = ContextVar("tq_enclosing_steps", default=())
"""The steps whose functions are running here, outermost first."""


def branches_outside_steps(context: RunningTask) -> list[asyncio.Task[Any]]:
    """Return a run's unfinished asyncio tasks, apart from those that the function of a step has started."""
    return [task for task in context.unfinished_branches() if not task.get_context().get(ENCLOSING)]


@contextmanager
def outside_steps() -> Iterator[None]:
    """Run another task from inside a step, as `tq_app` does, without making its steps part of that one."""
    enclosing, is_optional = ENCLOSING.set(()), IS_OPTIONAL.set(False)
    try:
        yield
    finally:
        ENCLOSING.reset(enclosing)
        IS_OPTIONAL.reset(is_optional)
