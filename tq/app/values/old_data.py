"""Restores a Snooze that release 0.10.0 saved as a step's failure, when `except Exception` caught it."""

from tq.app.values.failure_classes import STAND_IN


def as_exception(cls: type[BaseException]) -> type[BaseException]:
    """Return a subclass of the same name that is also an Exception."""
    names = {"__module__": cls.__module__, "__qualname__": cls.__qualname__, STAND_IN: True}
    return type(cls.__name__, (cls, Exception), names)
