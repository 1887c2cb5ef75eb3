"""What `@app.resource` has been told about a resource."""

import inspect
from collections.abc import Callable

from tq.app.values.annotations import signature_of, underlying
from tq.errors import BadRequest
from tq.model.parsing import Duration, duration_s

_EXAMPLE = """
    @app.resource
    def db() -> Iterator[Connection]:
        with connect(URL) as connection:
            yield connection"""


class ResourceSpec:
    """Identifies a resource in the modules below `Resource`.

    owner: its App's resources, which close together.
    open_timeout_s: how long a caller waits for a value, if the resource limits that.
    last_failure: the error of an async resource's latest opening, if that has failed.
    """

    def __init__(
        self, function: Callable[[], object], owner: object, open_timeout: Duration | None = None
    ) -> None:
        """Describe the resource that a generator function opens.

        Raises BadRequest for a bad timeout, or unless the function is a generator without parameters.
        """
        inner = underlying(function)
        self.function = function
        self.owner = owner
        self.last_failure: BaseException | None = None
        self.name = f"{getattr(inner, '__module__', '')}.{getattr(inner, '__qualname__', inner)}"
        self.is_async = inspect.isasyncgenfunction(inner)
        if not self.is_async and not inspect.isgeneratorfunction(inner):
            raise BadRequest(f"resource {self.name} must yield its value, as in:{_EXAMPLE}")
        try:
            signature_of(function).bind()
        except TypeError:
            raise BadRequest(f"resource {self.name} must take no arguments, as in:{_EXAMPLE}") from None
        option = f"open_timeout of resource {self.name}"
        self.open_timeout_s = None if open_timeout is None else duration_s(open_timeout, option)
        if self.open_timeout_s == 0:
            raise BadRequest(f"{option} is {open_timeout!r}, so it could never open; use a positive duration")

    def timeout_error(self) -> TimeoutError:
        return TimeoutError(
            f"resource {self.name} did not open within its open_timeout of {self.open_timeout_s:g} s; the"
            " opening goes on, so try again or raise open_timeout"
        )
