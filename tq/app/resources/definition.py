"""What `@app.resource` has been told about a resource."""

from __future__ import annotations

import inspect
from collections.abc import Callable

from tq.app.values.classes import signature_of, underlying
from tq.errors import BadRequest

_EXAMPLE = """
    @app.resource
    def db() -> Iterator[Connection]:
        with connect(URL) as connection:
            yield connection"""


class Definition:
    """Identifies a resource in the modules below `Resource`.

    owner: its App's resources, which close together.
    last_failure: the error of an async resource's latest opening, if that has failed.
    """

    def __init__(self, function: Callable[[], object], owner: object) -> None:
        """Raises BadRequest unless the function is a generator without parameters."""
        inner = underlying(function)
        self.function = function
        self.owner = owner
        self.last_failure: Exception | None = None
        self.name = f"{getattr(inner, '__module__', '')}.{getattr(inner, '__qualname__', inner)}"
        self.is_async = inspect.isasyncgenfunction(inner)
        if not self.is_async and not inspect.isgeneratorfunction(inner):
            raise BadRequest(f"resource {self.name} must yield its value, as in:{_EXAMPLE}")
        try:
            signature_of(function).bind()
        except TypeError:
            raise BadRequest(f"resource {self.name} must take no arguments, as in:{_EXAMPLE}") from None
