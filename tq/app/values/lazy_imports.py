"""Resolves the program's own lazy imports (Python 3.15), when data names a class that is not loaded yet.

The data only chooses among the imports that the program has written. It never adds one.
"""

import sys
import types
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Any

_LAZY_IMPORT = getattr(types, "LazyImportType", None)


def resolved(value: Any) -> Any:
    """Return what a lazy import stands for. Any other value, and an import that fails, stays as it is."""
    if type(value) is _LAZY_IMPORT:
        with suppress(Exception):  # the program gets the error where it uses the name
            return value.resolve()
    return value


def import_in_turn(class_name: str, namespaces: Iterable[Mapping[str, object]]) -> Iterator[None]:
    """Carry out the lazy imports that may provide `module:qualname`, the likeliest first. Yields after each.

    namespaces: those of the code that waits for the class. A module that they import may export any class.
    """
    if _LAZY_IMPORT is None:
        return
    tried: set[str] = set()
    yield from _import_related(class_name, tried)
    for names in namespaces:
        for name, value in names.items():
            if type(value) is _LAZY_IMPORT and (module := _whole_module(name, value)):
                _import(module)
                yield
                yield from _import_related(class_name, tried)


def _import_related(class_name: str, tried: set[str]) -> Iterator[None]:
    """Import what has the class's name or is of its package. Each import may declare further ones."""
    module, _, qualname = class_name.partition(":")
    package = module.partition(".")[0]
    outermost = qualname.partition(".")[0]

    def distance(name: str) -> tuple[bool, bool, str]:
        return not name.endswith(f".{outermost}"), not f"{module}.".startswith(f"{name}."), name

    while related := [
        name
        for name in set(vars(sys)["lazy_modules"]) - tried
        if name.partition(".")[0] == package or name.endswith(f".{outermost}")
    ]:
        tried.add(nearest := min(related, key=distance))
        _import(nearest)
        yield


def _import(name: str) -> None:
    from pkgutil import resolve_name  # deferred: it is rarely needed

    with suppress(Exception):  # as in `resolved`
        resolve_name(name)


def _whole_module(name: str, lazy_import: object) -> str:
    """Return the module of `lazy import a`, `lazy import a as b` or `lazy import a.b`, or else nothing."""
    target = repr(lazy_import).split("'")[1]  # it has no attributes
    return target if "." not in target or target.startswith(f"{name}.") else ""
