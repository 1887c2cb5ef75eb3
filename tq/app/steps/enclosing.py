"""Tells which steps the calling code is inside."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from tq.app.steps.deploys.fingerprinting import IS_OPTIONAL
from tq.app.steps.keys import Key

ENCLOSING: ContextVar[tuple[Key, ...]] = ContextVar("tq_enclosing_steps", default=())
"""The steps whose functions are running here, outermost first."""


@contextmanager
def outside_steps() -> Iterator[None]:
    """Run another task from inside a step, as `tq_app` does, without making its steps part of that one."""
    enclosing, is_optional = ENCLOSING.set(()), IS_OPTIONAL.set(False)
    try:
        yield
    finally:
        ENCLOSING.reset(enclosing)
        IS_OPTIONAL.reset(is_optional)
