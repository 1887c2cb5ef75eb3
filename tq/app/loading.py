"""Imports the App named by `MODULE:APP`."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Callable
from functools import partial
from importlib.metadata import entry_points
from pathlib import Path
from typing import Any

from tq.app.app import App
from tq.app.task_function import TaskFunction
from tq.errors import BadRequest

DEFAULT_ATTRIBUTE = "app"
PROXIES_MAX = 10
LOADERS_GROUP = "tq.worker.loaders"
"""Entry points that wrap the import, to set up a framework or to turn its object into an App.

Each is called with a function that imports MODULE:APP, and returns that function's result or a replacement.
The first by name is the innermost. Every worker runs all of them, so they must import their framework only
if the application uses it.
"""


def load_app(path: str) -> App:
    """Import MODULE and return APP (default `app`), which is an App, a proxy or a function that returns one.

    MODULE may be a file such as `shop/jobs.py`, and `jobs.app` is read as `jobs:app` unless it is a module.
    Raises BadRequest for an invalid path. Exceptions from importing the module propagate with their
    traceback.
    """
    load: Callable[[], object] = partial(_import_target, path)
    # By name, because tq and tq-sdk declare the same loaders and may both be installed.
    loaders = entry_points(group=LOADERS_GROUP)
    for name in sorted(loaders.names):
        load = partial(loaders[name].load(), load)
    found = load()
    if not isinstance(found, App):
        raise BadRequest(f"{path!r} is {type(found).__name__}, not a tq.App")
    return found


def _import_target(path: str) -> object:
    module_name, _, attributes = path.partition(":")
    if module_name.endswith(".py") and Path(module_name).is_file():
        module_name = _module_of_file(Path(module_name))
    if not module_name or module_name.startswith("."):
        raise BadRequest(f"{path!r} is not MODULE:APP, for example mypackage.tasks:app")
    try:
        found: object = importlib.import_module(module_name)
    except ModuleNotFoundError as error:
        if error.name is None or not (module_name + ".").startswith(error.name + "."):
            raise  # the module exists, but one of its imports is missing
        parent, _, last = module_name.rpartition(".")
        if not attributes and hasattr(sys.modules.get(parent), last):
            return _import_target(f"{parent}:{last}")
        raise BadRequest(
            f"no module {error.name!r}; looked in {', '.join(p or '.' for p in sys.path[:5])}"
        ) from error
    for attribute in (attributes or DEFAULT_ATTRIBUTE).split("."):
        if not hasattr(found, attribute):
            apps = [name for name, value in vars(sys.modules[module_name]).items() if type(value) is App]
            hint = f"; did you mean {module_name}:{apps[0]}?" if apps else ""
            raise BadRequest(f"{path!r}: {module_name} has no {attribute!r}{hint}")
        found = getattr(found, attribute)
    found = _behind_proxies(found)
    if callable(found) and not isinstance(found, App | TaskFunction):
        found = _behind_proxies(found())
    return found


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
