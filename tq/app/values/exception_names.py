"""Names an exception's class in saved data, and finds the class of such a name among the loaded ones.

Several classes can have one name, because each call of a function defines its classes anew. A name means:

1. the class that its module has under that name, or else the only loaded class of that name;
2. else the only one that the replayed step's function and arguments hold;
3. else a subclass of them all, which an `except` clause for any of them catches.
"""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import partial
from itertools import chain, islice
from types import CellType, FunctionType, MethodType
from typing import Any

from tq.app.control import Snooze
from tq.app.values.annotations import is_application_class
from tq.app.values.classes import ValueTypes, importable_module, loaded_class
from tq.app.values.failure_classes import STAND_IN, common_subclass
from tq.app.values.lazy_imports import import_in_turn
from tq.errors import BadRequest

NAMESAKES_MAX = 256
"""The most classes of one name that get a common subclass. That subclass keeps them all in memory."""
HELD_VALUES_MAX = 1_000
"""How many values of a step's function and arguments are searched for its exception's class."""

_SAVED_BASES = (Exception, Snooze, BaseExceptionGroup)
_SAVED_MODULES = {
    "tq.app.values.encryption": "tq.app.encryption",
    "tq.app.values.object_store": "tq.app.object_store",
    "tq.app.values.offload": "tq.app.offload",
    "tq.app.values.without_pydantic": "tq.app.plain_values",
}
"""The former module of each exception class that tq has moved.

Its saved form keeps that name, so that every release can restore it.
"""


def types_of(cls: type[BaseException], types: ValueTypes) -> ValueTypes:
    """Return the classes that an exception may hold: also those of its own module, and of its bases'."""
    modules = {each.__module__ for each in filter(is_application_class, cls.__mro__)}
    return types.with_modules({"builtins", *(each for each in modules if not each.startswith("tq."))})


def saved_name(cls: type[BaseException]) -> str:
    return f"{_SAVED_MODULES.get(cls.__module__, cls.__module__)}:{cls.__qualname__}"


def _imported_name(cls: type[BaseException]) -> str:
    """Return the name that a script's class has in a worker, which imports the script as a module."""
    return f"{importable_module(cls.__module__)}:{cls.__qualname__}"


def find_class(name: str, types: ValueTypes, given: object = None) -> type[BaseException]:
    """Return the exception class of a saved name. Raises BadRequest if there is none, or it is ambiguous.

    given: the function and arguments of the step that has raised the exception.
    """
    for _ in chain([None], import_in_turn(name, types.namespaces())):
        if (cls := _loaded_class(name, given)) is not None:
            return cls
    raise BadRequest(f"the exception class {name!r:.200} is not loaded; import it in the task's module")


def _loaded_class(name: str, given: object) -> type[BaseException] | None:
    if (found := loaded_class(name)) and issubclass(found, _SAVED_BASES):
        return found
    # A class that was created in a function, or has moved, is no attribute of that module.
    classes = [cls for cls in _exception_classes() if name in (saved_name(cls), _imported_name(cls))]
    if len(classes) <= 1:
        return next(iter(classes), None)
    held_ids = _held_ids(given)
    held = [cls for cls in classes if id(cls) in held_ids]
    return held[0] if len(held) == 1 else _subclass_of_all(name, held or classes)


def _exception_classes() -> Iterator[type[BaseException]]:
    """Yield each loaded exception class that can be saved, once. Of two siblings, the older comes first."""
    pending: list[type[BaseException]] = list(_SAVED_BASES)
    seen = set()
    for cls in pending:
        if id(cls) not in seen and STAND_IN not in vars(cls):
            seen.add(id(cls))
            pending += type.__subclasses__(cls)
            yield cls


def _subclass_of_all(name: str, classes: list[type[BaseException]]) -> type[BaseException]:
    if len(classes) <= NAMESAKES_MAX:
        with suppress(TypeError):  # their bases or metaclasses conflict
            return common_subclass(classes)
    raise BadRequest(
        f"{len(classes):,} loaded exception classes have the name {name!r:.200}; define the class once, at "
        "the top level of a module"
    )


def _held_ids(given: object) -> set[int]:
    """Return the ids of the values that can be reached from `given` without running application code."""
    values = [given]
    found = {id(given)}
    for value in values:
        for part in islice(_parts_of(value), HELD_VALUES_MAX - len(values)):
            if id(part) not in found:
                found.add(id(part))
                values.append(part)
    return found


def _parts_of(value: Any) -> Iterable[object]:
    kind = type(value)
    if kind in (tuple, list):
        return value[:HELD_VALUES_MAX]  # type: ignore[no-any-return]
    if kind is dict:
        return list(islice(value.values(), HELD_VALUES_MAX))
    if kind is FunctionType:
        return (*(value.__closure__ or ()), value.__defaults__, value.__kwdefaults__)
    if kind is CellType:
        with suppress(ValueError):  # the variable has no value yet
            return (value.cell_contents,)
    if kind is partial:
        return value.func, value.args, value.keywords
    if kind is MethodType:
        return (value.__func__,)
    return (kind,) if issubclass(kind, BaseException) else ()
