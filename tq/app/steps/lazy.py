"""Builds a part of a run only if the run uses it. Most have no branch, stream, patch or published value."""

from collections.abc import Callable
from typing import Any


class lazy[T]:  # noqa: N801  it is a decorator
    """Works like `functools.cached_property`, except that threads which race all get the same object."""

    def __init__(self, build: Callable[[Any], T]) -> None:
        self._build = build

    def __get__(self, instance: object, owner: type | None = None) -> T:
        if instance is None:
            return self  # type: ignore[return-value]
        part: T = vars(instance).setdefault(self._build.__name__, self._build(instance))
        return part
