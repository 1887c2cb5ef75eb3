"""Imports the App named by `MODULE:APP`."""

import ast
import importlib
import inspect
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from importlib.machinery import PathFinder
from importlib.metadata import entry_points
from pathlib import Path
from types import FunctionType, ModuleType
from typing import Any, cast

from tq.app.app import App
from tq.app.tasks.function import TaskFunction
from tq.app.values.annotations import own_annotations, signature_of
from tq.errors import BadRequest

DEFAULT_ATTRIBUTE = "app"
PROXIES_MAX = 10
SUGGESTIONS_MAX = 5
LOADERS_GROUP = "tq.worker.loaders"
"""Entry points that wrap the import, to set up a framework or to turn its object into an App.

Each is called with a function that imports MODULE:APP, and returns that function's result or a replacement.
The first by name is the innermost. Every worker runs all of them, so they must import their framework only
if the application uses it.
"""


def load_app(path: str) -> App:
    """Import MODULE and return APP, which is an App, a proxy or a function that returns one.

    APP defaults to `app` or, if that is no App, to the module's only one. It may be a call with literal
    arguments, as in `web:create("prod")`.
    MODULE may be a file such as `shop/jobs.py`, and `jobs.app` is read as `jobs:app` unless it is a module.
    Raises BadRequest for an invalid path. Exceptions from importing the module propagate with their
    traceback.
    """
    target = _Target(path)
    load: Callable[[], object] = target.load
    # By name, because tq and tq-sdk declare the same loaders and may both be installed.
    loaders = entry_points(group=LOADERS_GROUP)
    for name in sorted(loaders.names):
        load = partial(loaders[name].load(), load)
    found = load()
    if not isinstance(found, App) and target.select_only_app():  # no loader has converted it
        found = load()
    if not isinstance(found, App):
        raise target.error(target.describe(found))
    return found


class _Target:
    """One MODULE:APP. `load` may be called again, as after a framework has been set up."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._module_name, _, self._expression = path.partition(":")
        self._was_called = False

    def load(self) -> object:
        found: object = self._import()
        if not self._expression and not _may_give_app(getattr(found, DEFAULT_ATTRIBUTE, None)):
            self.select_only_app()
        names, call = self._parse()
        for name in names:
            if not hasattr(found, name):
                raise self.error(f"{self._path!r}: {self._module_name} has no {name!r}")
            found = getattr(found, name)
        found = _behind_proxies(found)
        args, kwargs = call or ([], {})
        self._was_called = _is_factory(found, args, kwargs)
        if not self._was_called:
            return found
        try:
            return _behind_proxies(cast("Callable[..., object]", found)(*args, **kwargs))
        except SystemExit:
            if _is_function(found):
                raise
            self._was_called = False
            return found  # a command line, such as Click's

    def select_only_app(self) -> bool:
        """Select the module's only App if the path names no attribute. Return whether it did."""
        if self._expression or len(names := self._app_names()) != 1:
            return False
        (self._expression,) = names
        return True

    def describe(self, found: object) -> str:
        if _is_function(found) and not self._was_called:
            return f"{self._path!r} is not a tq.App, and needs other arguments to return one"
        return (
            f"{self._path!r} {'returns' if self._was_called else 'is'} {type(found).__name__}, not a tq.App"
        )

    def error(self, problem: str) -> BadRequest:
        """Return the error for a problem with this target, with its likely remedy."""
        if names := [*self._factory_names(), *self._app_names()][:SUGGESTIONS_MAX]:
            choices = " or ".join(f"{self._module_name}:{name}" for name in names)
            return BadRequest(f"{problem}; did you mean {choices}?")
        return BadRequest(problem + _name_clash(self._module_name.partition(".")[0]))

    def _factory_names(self) -> list[str]:
        """The module's functions that are annotated to return an App."""
        values = getattr(sys.modules.get(self._module_name), "__dict__", {})
        return [
            name
            for name, value in values.items()
            if type(value) is FunctionType and value.__module__ == self._module_name
            if name != self._expression and _returns_app(value)
        ]

    def _app_names(self) -> list[str]:
        """One name for each App in the module. `isinstance` would evaluate lazy proxies."""
        values = getattr(sys.modules.get(self._module_name), "__dict__", {})
        apps = {id(value): name for name, value in reversed(values.items()) if issubclass(type(value), App)}
        return [*reversed(apps.values())]

    def _import(self) -> ModuleType:
        if self._module_name.endswith(".py") and Path(self._module_name).is_file():
            self._module_name = _module_of_file(Path(self._module_name))
        name = self._module_name
        if not name or name.startswith("."):
            raise BadRequest(f"{self._path!r} is not MODULE:APP, for example mypackage.tasks:app")
        try:
            return importlib.import_module(name)
        except ModuleNotFoundError as error:
            if error.name is None or not (name + ".").startswith(error.name + "."):
                raise  # the module exists, but one of its imports is missing
            parent, _, last = name.rpartition(".")
            if not self._expression and hasattr(sys.modules.get(parent), last):
                self._module_name, self._expression = parent, last
                return sys.modules[parent]
            searched = ", ".join(each or "." for each in sys.path[:5])
            raise self.error(f"no module {error.name!r}; looked in {searched}") from error

    def _parse(self) -> tuple[list[str], tuple[list[object], dict[str, object]] | None]:
        """Return the attributes to follow, and the arguments if they end in a call."""
        dotted, parenthesis, rest = (self._expression or DEFAULT_ATTRIBUTE).partition("(")
        if not parenthesis:
            return dotted.split("."), None
        with suppress(SyntaxError, ValueError, TypeError):
            match ast.parse(f"factory({rest}", mode="eval").body:
                case ast.Call(func=ast.Name(), args=args, keywords=named) if all(each.arg for each in named):
                    kwargs = {str(each.arg): ast.literal_eval(each.value) for each in named}
                    return dotted.split("."), ([*map(ast.literal_eval, args)], kwargs)
        raise BadRequest(f"{self._path!r}: a factory takes only literal arguments, as in web:create('prod')")


def _is_function(found: object) -> bool:
    return inspect.isroutine(found) or isinstance(found, type | partial)


def _returns_app(function: FunctionType) -> bool:
    hint = own_annotations(function).get("return")
    return getattr(hint, "__forward_arg__", hint) in (App, "App", "tq.App")


def _may_give_app(found: object) -> bool:
    """Whether an attribute may be or return an App.

    Other callables, such as a CLI, must not be run to find out.
    """
    is_proxy = hasattr(type(found), "_get_current_object")
    return is_proxy or _is_function(found) or (found is not None and not callable(found))


def _is_factory(found: object, args: list[object], kwargs: dict[str, object]) -> bool:
    """Whether an object can be called with these arguments to make an App.

    A WSGI or ASGI application is callable too, but needs a request.
    """
    if not callable(found) or isinstance(found, App | TaskFunction):
        return False
    try:
        signature_of(found, follow_wrapped=False).bind(*args, **kwargs)
    except TypeError:
        return False
    return True


def _name_clash(name: str) -> str:
    """Explain a failed import if another module shadows the application's, or return an empty string."""
    own, loaded = PathFinder.find_spec(name, sys.path[:1]), getattr(sys.modules.get(name), "__spec__", None)
    if own is None or loaded is None or own.origin == loaded.origin:
        return ""
    other = "a standard module" if name in sys.stdlib_module_names else f"the module {loaded.origin}"
    return f"; {own.origin or name} has the name of {other}, which was imported instead, so rename it"


def _behind_proxies(found: Any) -> object:
    """Resolve Celery's and Werkzeug's proxies. They look callable, and may differ from thread to thread."""
    for _ in range(PROXIES_MAX):
        if not hasattr(type(found), "_get_current_object"):
            return found
        found = found._get_current_object()
    raise BadRequest(f"the application is behind {PROXIES_MAX} or more proxies; name the object itself")


def _module_of_file(file: Path) -> str:
    """Make the file importable and return its module name, including any enclosing packages."""
    file = file.resolve()
    root = file.parent
    while (root / "__init__.py").is_file() and root != root.parent:
        root = root.parent
    sys.path.insert(0, str(root))
    return ".".join(file.relative_to(root).with_suffix("").parts).removesuffix(".__init__")
