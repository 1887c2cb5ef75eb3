"""The classes of a `TaskFailed` that is also an instance of the exception that failed its task."""

from abc import ABCMeta
from functools import lru_cache
from typing import Any

from tq.errors import TaskFailed

CLASSES_MAX = 1_024
"""A class that is defined in a function is new in each call, and must not be kept for ever."""
PLAIN_ATTRIBUTE = "_tq_failure"


class TypedFailure(Exception):
    """The first base of such a class. It hides the members of the exception's class that would break tq's."""

    def __init_subclass__(cls) -> None:
        """Run no hook of the exception's class, which may register its subclasses."""

    __eq__, __hash__, __setattr__ = Exception.__eq__, Exception.__hash__, Exception.__setattr__

    @property
    def text(self) -> str:
        return _plain(self).text

    @property
    def task_id(self) -> str:
        return _plain(self).task_id

    @property
    def error(self) -> str:
        return _plain(self).error

    def __getattr__(self, name: str) -> Any:
        """The class's own hook may raise anything, because what it delegates to was not saved."""
        try:
            return super().__getattr__(name)  # type: ignore[misc]
        except Exception:  # noqa: BLE001
            raise AttributeError(f"this TaskFailed and its saved exception have no {name!r}") from None

    def __bool__(self) -> bool:
        """A `concurrent.futures.Future` returns None in place of raising a false exception."""
        return True

    def __str__(self) -> str:
        return _plain(self).text

    def __repr__(self) -> str:
        return f"TaskFailed[{type(self).__bases__[1].__name__}]({_plain(self).text!r})"

    def __reduce__(self) -> tuple[Any, ...]:
        return _plain(self).__reduce__()


@lru_cache(CLASSES_MAX)
def failure_class(cls: Any) -> Any:
    """Return a subclass of `cls` and TaskFailed, without running code of `cls`. Raises TypeError."""
    if type(cls) not in (type, ABCMeta):
        raise TypeError("a subclass would run the code of the metaclass")
    bases = (TypedFailure, cls, TaskFailed)
    return type(cls)(TaskFailed.__name__, bases, {"__module__": TaskFailed.__module__})


def untyped[E: BaseException](error: E) -> E | TaskFailed:
    """Return a typed failure as a plain one with the same marks, and any other exception as it is.

    What tq does with an uncaught failure must not depend on the other task's exception.
    """
    if not isinstance(error, TypedFailure):
        return error
    failure = _plain(error)
    marks = {name: value for name, value in vars(error).items() if name.startswith("_tq_")}
    del marks[PLAIN_ATTRIBUTE]
    vars(failure).update(marks)
    return failure


def _plain(error: TypedFailure) -> TaskFailed:
    failure: TaskFailed = vars(error)[PLAIN_ATTRIBUTE]
    return failure
