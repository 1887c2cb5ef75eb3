"""Writes and decodes outbox rows."""

from __future__ import annotations

from typing import Any, get_args, get_type_hints
from weakref import WeakSet

import msgpack
from django.core.exceptions import ImproperlyConfigured
from django.db.models import QuerySet

from tq import App, BadRequest, Task, ids
from tq.client.chunking import validation_problem
from tq.integrations.django.outbox.models import OutboxTask
from tq.integrations.django.project import app_path, project_app
from tq.integrations.django.transactions import database_alias
from tq.parsing import parse_location
from tq.task import TaskSpec

_checked_apps: WeakSet[App] = WeakSet()


def rows() -> QuerySet[OutboxTask]:
    """Return all rows, bypassing database routers: a replica could miss a task."""
    return OutboxTask.objects.using(database_alias())


def store(app: App, task: Task, backend: str) -> None:
    """Insert a task in the current transaction. Raises BadRequest if no broker would accept it."""
    if not backend:
        _check_broker(app)
    spec = task.spec_with(ids.new_id())
    if problem := validation_problem(spec):
        raise BadRequest(f"{spec.task_type}: {problem}")
    rows().create(
        task_id=ids.to_text(spec.task_id),
        task_type=spec.task_type,
        backend=backend,
        queue=spec.queue,
        is_scheduled=bool(spec.schedule_at_ms or spec.delay_ms),
        spec=encode(spec),
    )


def encode(spec: TaskSpec) -> bytes:
    """Encode the fields that are set, by name, so that rows stay readable across versions of tq."""
    defaults = TaskSpec._field_defaults
    fields = {
        name: value
        for name, value in spec._asdict().items()
        if name not in defaults or value != defaults[name]
    }
    return bytes(msgpack.packb(fields))


def decode(data: bytes | memoryview) -> TaskSpec:
    """Raises BadRequest if the data is damaged or uses a field from a later version."""
    try:
        fields = msgpack.unpackb(data, use_list=False)
        return TaskSpec(**{name: _restore(_FIELD_TYPES[name], value) for name, value in fields.items()})
    except (ValueError, TypeError, KeyError, AttributeError) as error:
        raise BadRequest(f"this version of tq cannot decode the row: {error!r:.200}") from error


_FIELD_TYPES = get_type_hints(TaskSpec)


def _restore(annotation: Any, value: Any) -> Any:
    """Rebuild a named tuple, such as the retry policy, which msgpack decodes as a plain one."""
    if isinstance(value, tuple):
        for cls in (annotation, *get_args(annotation)):
            if hasattr(cls, "_fields"):
                return cls(*value)
    return value


def _check_broker(app: App) -> None:
    """Rows hold no address, so that they survive a move of the broker. The relay uses the project's App."""
    if app in _checked_apps:
        return
    own, relayed = (parse_location(each.dialing()["addresses"]) for each in (app, project_app()))
    if set(own.urls).isdisjoint(relayed.urls):
        raise ImproperlyConfigured(
            f"this task's App sends to {own.urls[0]}, but the outbox relay submits to {relayed.urls[0]}, the "
            f"broker of {app_path()}; set TQ_APP in the settings to the MODULE:APP of the task's App"
        )
    _checked_apps.add(app)
