"""Finds the objects that outlive a run, such as a module's cache or a test's list of calls.

Their contents depend on the process, so a replay neither compares nor restores them. An object lasts if a
variable outside the task names it, directly or through attributes. An item of a collection is data.
"""

import sys
from collections.abc import Iterable, Iterator
from functools import lru_cache, partial
from itertools import islice
from types import FunctionType, ModuleType
from typing import Any

from tq.app.resources.resource import Resource
from tq.app.steps.inputs import shapes
from tq.app.steps.inputs.shapes import CELL, DICT, FUNCTION, LIST, OPAQUE, RECORD, TUPLE, shape_of
from tq.app.tasks.definition import Definition

NEARBY_OBJECTS_MAX = 2_000
"""The most objects to inspect, once per task function, when looking for those that outlive a run."""
OBJECTS_MAX = 100_000
"""The most objects to inspect in the wider search that is made before a differing input parks a task."""
ITEMS_MAX = 50
"""How many items of a collection are inspected when looking for functions in it."""
DEFINITIONS_MAX = 256


class Lasting:
    """The objects that a task function can reach and that outlive its runs, such as a module's cache.

    A replay neither compares nor restores them.

    names: the name of each, by its id. The objects are kept alive, so that no id is used again.
    """

    def __init__(self, function: object) -> None:
        self._function = function
        self._package = str(getattr(function, "__module__", "")).partition(".")[0]
        self._search([("", function)], NEARBY_OBJECTS_MAX)

    def search_everywhere(self) -> None:
        """Search again for objects that outlive a run, this time in all of the application's modules."""
        modules = [(name, each) for name, each in list(sys.modules.items()) if self._is_own(each)]
        self._search([("", self._function)], OBJECTS_MAX, modules)

    def includes(self, value: object) -> bool:
        """Whether an object outlives a run. A false answer costs a search of the whole application."""
        if id(value) not in self.names:
            self.search_everywhere()
        return id(value) in self.names

    def _search(self, pending: list[tuple[str, Any]], limit: int, more: Iterable[Any] = ()) -> None:
        names: dict[int, str] = {}
        namespaces: set[int] = set()
        found = []
        for roots in (pending, list(more)):
            for name, value in roots:
                if id(value) in names or shape_of(type(value)) is shapes.SCALAR:
                    continue
                names[id(value)] = name
                found.append(value)
                roots.extend(islice(self._named_by(name, value, namespaces), max(0, limit - len(roots))))
        self.names, self._objects = names, found

    def _named_by(self, name: str, value: Any, namespaces: set[int]) -> Iterator[tuple[str, Any]]:
        cls = type(value)
        shape = shape_of(cls)
        if cls is FunctionType:
            yield from zip(value.__code__.co_freevars, value.__closure__ or (), strict=True)
            yield from ((name, each) for each in value.__defaults__ or ())
            yield from list(vars(value).items())
            module = sys.modules.get(value.__globals__.get("__name__", ""))
            if (module is None or self._is_own(module)) and id(value.__globals__) not in namespaces:
                namespaces.add(id(value.__globals__))
                yield from _variables(value.__globals__)
        elif shape is FUNCTION:
            parts = (value.func, *value.args, *value.keywords.values()) if issubclass(cls, partial) else ()
            yield from ((name, each) for each in (*parts, getattr(value, "__self__", None)))
        elif shape is CELL:
            yield from ((name, each) for each in shapes.contents_of(value, CELL).values())
        elif shape in (LIST, TUPLE, DICT):
            yield from ((name, each) for each in _functions_in(value))
        elif issubclass(cls, Resource):
            yield from ((name, each) for each in value._open_values())
        elif issubclass(cls, ModuleType):
            yield from _variables(vars(value)) if self._is_own(value) else ()
        elif issubclass(cls, type):
            yield from _variables(vars(value)) if self._is_own(sys.modules.get(value.__module__)) else ()
        elif shape in (RECORD, OPAQUE) and not _is_runtime(cls):
            yield from _variables(
                shapes.instance_dict(value) if shape is OPAQUE else shapes.attributes_of(value)
            )

    def _is_own(self, module: object) -> bool:
        """Whether a module belongs to the application, and not to Python or to an installed library."""
        variables = shapes.instance_dict(module)
        name, path = str(variables.get("__name__")), str(variables.get("__file__") or "")
        package = name.partition(".")[0]
        if package in sys.stdlib_module_names or shapes.is_internal(package):
            return False
        return package == self._package or (bool(path) and "-packages" not in path)


def _functions_in(collection: Any) -> Iterator[object]:
    pending = [collection]
    for each in islice(pending, ITEMS_MAX):
        if (shape := shape_of(type(each))) is FUNCTION:
            yield each
        elif shape in (LIST, TUPLE, DICT):
            pending += islice(dict.values(each) if shape is DICT else each, ITEMS_MAX)


def _is_runtime(cls: type) -> bool:
    """Whether a class belongs to Python or tq, whose objects may refer to the running tasks."""
    package = str(cls.__module__).partition(".")[0]
    return package in sys.stdlib_module_names and package != "types" or shapes.is_internal(package)


def _variables(namespace: Any) -> list[tuple[str, Any]]:
    return [(name, each) for name, each in list(namespace.items()) if not str(name).startswith("__")]


@lru_cache(DEFINITIONS_MAX)
def lasting_of(definition: Definition | None) -> Lasting:
    return Lasting(definition and definition.function)
