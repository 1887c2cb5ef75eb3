"""Imports the App named by `MODULE:APP`."""

from __future__ import annotations

import importlib
import sys

from tq.app.app import App
from tq.errors import BadRequest

DEFAULT_ATTRIBUTE = "app"


def load_app(path: str) -> App:
    """Import MODULE and return APP (default `app`), which is an App or a function that returns one.

    Raises BadRequest for an invalid path. Exceptions from importing the module propagate with their
    traceback.
    """
    module_name, _, attributes = path.partition(":")
    if not module_name:
        raise BadRequest(f"{path!r} is not MODULE:APP, for example mypackage.tasks:app")
    try:
        found: object = importlib.import_module(module_name)
    except ModuleNotFoundError as error:
        if error.name is None or not (module_name + ".").startswith(error.name + "."):
            raise  # the module exists, but one of its imports is missing
        raise BadRequest(
            f"no module {error.name!r}; looked in {', '.join(p or '.' for p in sys.path[:5])}"
        ) from error
    for attribute in (attributes or DEFAULT_ATTRIBUTE).split("."):
        if not hasattr(found, attribute):
            raise BadRequest(f"{path!r}: {module_name} has no {attribute!r}")
        found = getattr(found, attribute)
    if callable(found) and not isinstance(found, App):
        found = found()
    if not isinstance(found, App):
        raise BadRequest(f"{path!r} is {type(found).__name__}, not a tq.App")
    return found
