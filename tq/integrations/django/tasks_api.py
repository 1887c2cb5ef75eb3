"""The tasks framework: `django.tasks` from Django 6, or else its backport `django_tasks`.

Both read the TASKS setting, and a project may use both: Wagtail imports the backport even on Django 6.
"""

from __future__ import annotations

import re
import sys
from importlib import import_module
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

from django.core.exceptions import ImproperlyConfigured

from tq.app.framework import warn_once

PACKAGES = ("django.tasks", "django_tasks")
_JSON_MODULES = {"django.tasks": "django.utils.json", "django_tasks": "django_tasks.utils"}


def check_backport() -> None:
    """Refuse a version that cannot enqueue. With 0.9 and 0.10 a task runs, and only its result is lost."""
    if _backport_version().startswith(("0.9.", "0.10.")):
        warn_once(f"every task will be dead-lettered after it has run: {_backport_problem()}")
    elif re.match(r"0\.([0-8]|11)\.", _backport_version()):
        raise ImproperlyConfigured(_backport_problem())


def checked_task_class(task_class: Any) -> Any:
    """Before 0.10, the backport's `@task` passes an argument that Django 6's class lacks."""

    def create(**fields: object) -> object:
        if "enqueue_on_commit" in fields.keys() - task_class.__dataclass_fields__.keys():
            raise ImproperlyConfigured(_backport_problem())
        return task_class(**fields)

    return create if re.match(r"0\.\d\.", _backport_version()) else task_class


def _backport_version() -> str:
    return getattr(sys.modules.get("django_tasks"), "__version__", "")


def _backport_problem() -> str:
    return (
        f"tq's TASKS backend needs django-tasks 0.12 or later, but {_backport_version()} is installed; "
        "run `pip install 'django-tasks>=0.12'`, and upgrade any package that pins an older one"
    )


if TYPE_CHECKING:
    from django.tasks import base, task_backends
    from django.tasks.backends.base import BaseTaskBackend
    from django.utils.json import normalize_json
else:
    _package = next(filter(find_spec, PACKAGES), None)
    if _package is None:
        raise ImproperlyConfigured("tq's TASKS backend needs Django 6, or `pip install django-tasks`")
    _framework = import_module(_package)
    if _package == "django_tasks":
        check_backport()
    task_backends = _framework.task_backends
    base = import_module(f"{_package}.base")
    normalize_json = import_module(_JSON_MODULES[_package]).normalize_json
    BaseTaskBackend = import_module(f"{_package}.backends.base").BaseTaskBackend
    import_module(f"{_package}.signals")  # connects the framework's logging

__all__ = [
    "BaseTaskBackend",
    "base",
    "checked_task_class",
    "is_task",
    "loaded",
    "normalize_json",
    "result_missing",
    "send_signal",
    "task_backends",
]


def is_task(value: object) -> bool:
    return isinstance(value, tuple(loaded("base", "Task")))


def send_signal(name: str, sender: type, task_result: object) -> None:
    """Django logs a receiver's exception. Raising it would repeat a task that has succeeded."""
    for signal in loaded("signals", name):
        signal.send_robust(sender, task_result=task_result)


def result_missing(text: str) -> Exception:
    """Return an error that is the TaskResultDoesNotExist of each package."""
    bases = tuple(loaded("exceptions", "TaskResultDoesNotExist"))
    cls: type[Exception] = bases[0] if len(bases) == 1 else type("TaskResultDoesNotExist", bases, {})
    return cls(text)


def loaded(module: str, name: str) -> list[Any]:
    """Return the object from each package in use. Nobody can refer to one that was never imported."""
    found = (getattr(sys.modules.get(f"{package}.{module}"), name, None) for package in PACKAGES)
    return [each for each in found if each is not None]
