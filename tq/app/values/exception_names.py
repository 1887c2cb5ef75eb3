"""Names an exception's class in saved data, and finds the class of such a name among the loaded ones."""

import sys
from collections.abc import Iterator
from itertools import chain
from types import FrameType

from tq.app.control import Snooze
from tq.app.values.annotations import is_application_class
from tq.app.values.classes import ValueTypes, importable_module, loaded_class
from tq.app.values.failure_classes import STAND_IN
from tq.app.values.lazy_imports import import_in_turn
from tq.errors import BadRequest

_SAVED_BASES = (Exception, Snooze, BaseExceptionGroup)
_SAVED_MODULES = {
    "tq.app.values.encryption": "tq.app.encryption",
    "tq.app.values.object_store": "tq.app.object_store",
    "tq.app.values.offload": "tq.app.offload",
    "tq.app.values.without_pydantic": "tq.app.plain_values",
}
"""tq's own exceptions keep their first module in the saved form, so that every release restores them."""


def types_of(cls: type[BaseException], types: ValueTypes) -> ValueTypes:
    """Return the classes that an exception may hold: also those of its own module, and of its bases'."""
    modules = {each.__module__ for each in filter(is_application_class, cls.__mro__)}
    return types.with_modules({"builtins", *(each for each in modules if not each.startswith("tq."))})


def saved_name(cls: type[BaseException]) -> str:
    return f"{_SAVED_MODULES.get(cls.__module__, cls.__module__)}:{cls.__qualname__}"


def _imported_name(cls: type[BaseException]) -> str:
    """Return the name that a script's class has in a worker, which imports the script as a module."""
    return f"{importable_module(cls.__module__)}:{cls.__qualname__}"


def find_class(name: str, types: ValueTypes) -> type[BaseException]:
    for _ in chain([None], import_in_turn(name, types.namespaces())):
        if (cls := _loaded_class(name)) is not None:
            return cls
    raise BadRequest(f"the exception class {name!r:.200} is not loaded; import it in the task's module")


def _loaded_class(name: str) -> type[BaseException] | None:
    if (found := loaded_class(name)) and issubclass(found, _SAVED_BASES):
        return found
    # A class that was created in a function, or has moved, is no attribute of that module.
    classes = [cls for cls in _exception_classes() if name in (saved_name(cls), _imported_name(cls))]
    return _in_scope(classes) if len(classes) > 1 else next(iter(classes), None)


def _exception_classes() -> Iterator[type[BaseException]]:
    """Yield every class that can be saved once, with older siblings first."""
    pending: list[type[BaseException]] = list(_SAVED_BASES)
    seen = set()
    for cls in pending:
        if id(cls) not in seen and STAND_IN not in vars(cls):
            seen.add(id(cls))
            pending += type.__subclasses__(cls)
            yield cls


def _in_scope(classes: list[type[BaseException]]) -> type[BaseException]:
    """Choose among several classes of the same name.

    Each run of a function defines its classes anew. Prefer the one that a caller has in a variable.
    """
    by_id = {id(cls): cls for cls in classes}
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        if frame.f_globals is not globals():
            for value in list(frame.f_locals.values()):
                if id(value) in by_id:
                    return by_id[id(value)]
        frame = frame.f_back
    return classes[-1]
