"""Restores a Snooze that release 0.10.0 saved as a step's failure, when `except Exception` caught it."""

STAND_IN = "_tq_is_stand_in"
"""Marks the classes that `as_exception` makes, so that no saved name leads to one."""


def as_exception(cls: type[BaseException]) -> type[BaseException]:
    """Return a subclass of the same name that is also an Exception."""
    names = {"__module__": cls.__module__, "__qualname__": cls.__qualname__, STAND_IN: True}
    return type(cls.__name__, (cls, Exception), names)
