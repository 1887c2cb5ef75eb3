"""Writes and decodes outbox rows."""

from __future__ import annotations

from weakref import WeakSet

from django.core.exceptions import ImproperlyConfigured
from django.db.models import QuerySet

from tq import App, Task
from tq.integrations.django.outbox.models import OutboxTask
from tq.integrations.django.project import app_path, project_app
from tq.integrations.django.transactions import database_alias
from tq.integrations.outbox.namespaces import Selection, label_for
from tq.integrations.outbox.rows import columns_of
from tq.integrations.outbox.rows import decode as decode
from tq.integrations.outbox.rows import encode as encode
from tq.namespaces import DEFAULT_NAMESPACE
from tq.parsing import parse_location

_NAMESPACE_SEPARATOR = "/ns/"
"""The namespace is in the `backend` column, which needs no migration. A relay from 0.2.0 finds no such
backend, and so keeps a row that it could submit to the wrong namespace."""

_checked_apps: WeakSet[App] = WeakSet()


def rows() -> QuerySet[OutboxTask]:
    """Return all rows, bypassing database routers: a replica could miss a task."""
    return OutboxTask.objects.using(database_alias())


def store(app: App, task: Task, backend: str, owner: App | None = None) -> None:
    """Insert a task in the current transaction. Raises BadRequest if no broker would accept it.

    owner: the App whose namespace the task is for, if that is not `app`.
    """
    owner = owner or app
    if not backend:
        _check_broker(app)
    columns, label = columns_of(task), label_for(owner, owner.client.namespace)
    if label != DEFAULT_NAMESPACE or Selection.of(owner).named:  # otherwise a relay from 0.2.0 may submit it
        backend += _NAMESPACE_SEPARATOR + label
    rows().create(backend=backend, **columns)


def split_backend(backend: str) -> tuple[str, str]:
    """Return the alias in TASKS and the namespace's label. Either may be empty."""
    alias, separator, label = backend.rpartition(_NAMESPACE_SEPARATOR)
    return (alias, label) if separator else (backend, "")


def _check_broker(app: App) -> None:
    """Rows hold no address, so that they survive a move of the broker. The relay uses the project's App."""
    if app in _checked_apps:
        return
    own, relayed = (parse_location(each.dialing()["addresses"]) for each in (app, project_app()))
    namespaces = {Selection.of(each).namespace for each in (app, project_app())} - {""}
    if set(own.addresses).isdisjoint(relayed.addresses) or len(namespaces) > 1:
        raise ImproperlyConfigured(
            f"this task's App sends to {own.urls[0]}, but the outbox relay submits to {relayed.urls[0]}, the "
            f"broker of {app_path()}; set TQ_APP in the settings to the MODULE:APP of the task's App"
        )
    _checked_apps.add(app)
