"""The SQL of `once.step` on Django's ORM. Django imports this module before it can load models."""

import inspect
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from django.apps import apps
from django.core.exceptions import ImproperlyConfigured, SynchronousOnlyOperation
from django.db import Error, IntegrityError, connections, transaction

from tq import in_task
from tq.integrations.django.binary_columns import appended, split
from tq.integrations.django.database_setting import database_alias
from tq.integrations.once import ENDS_TRANSACTION, IN_TRANSACTION, RowExists, in_batches, misuse

_ONCE_APP = "tq.integrations.django.once"
_COPIED = ("task_type", "backend", "queue", "is_scheduled", "spec")
_FORMS = "Django's transactions need a plain function; in an async task, pass it to once.astep"


def committed_steps() -> Any:
    """Return all rows, bypassing database routers: a replica could miss a commit."""
    if not apps.is_installed(_ONCE_APP):
        raise ImproperlyConfigured(f"add {_ONCE_APP!r} to INSTALLED_APPS, and run manage.py migrate")
    return apps.get_model("tq_once.CommittedStep").objects.using(database_alias())


class OrmDatabase:
    """Implements `Database` with this thread's connection to TQ_DATABASE."""

    def __init__(self, call: Callable[[], object]) -> None:
        self._call = call
        self._rows = committed_steps()
        self._connection: Any = connections[database_alias()]

    @contextmanager
    def transaction(self) -> Iterator[None]:
        connection = self._connection
        blocks = list(connection.atomic_blocks)
        try:
            # `atomic(durable=True)` makes the same exception for the transaction of a test.
            is_outermost = blocks[-1]._from_testcase if blocks else connection.get_autocommit()
            if in_task() and not is_outermost:
                raise misuse(IN_TRANSACTION)
            with transaction.atomic(connection.alias):
                yield
        except SynchronousOnlyOperation as error:
            raise misuse(_FORMS) from error
        except Error:
            if not blocks and connection.connection is not None and not connection.is_usable():
                connection.close()  # so that the next try reconnects
            raise

    def insert(self, row: dict[str, Any]) -> None:
        try:
            self._rows.bulk_create([self._rows.model(**row)])  # this sends no signals
        except IntegrityError:
            raise RowExists from None

    def call(self) -> object:
        try:
            value = self._call()
        except transaction.TransactionManagementError as error:
            if "'atomic' block" in str(error):  # Django has refused a commit, or a query after a rollback
                raise misuse(ENDS_TRANSACTION) from error
            raise
        if inspect.iscoroutine(value):
            value.close()
            raise misuse(_FORMS)
        if self._connection.needs_rollback:
            raise misuse(ENDS_TRANSACTION)
        return value

    def copy_sent(self, noted: list[tuple[object, Any]]) -> list[Any]:
        from tq.integrations.django.outbox import storage  # deferred: imports a model

        ids = sorted({row.id for used, row in noted if used is self._connection})
        return [
            {"task_id": str(row.task_id)} | {name: getattr(row, name) for name in _COPIED}
            for batch in in_batches(ids)
            for row in storage.rows().filter(id__in=batch).order_by("id")
        ]

    def complete(self, key: str, outcome: bytes) -> bool:
        row = self._rows.filter(id=key)
        first, *rest = split(self._connection, outcome)
        exists = bool(row.update(outcome=first))
        for part in rest:
            row.update(outcome=appended("outcome", part))
        return exists

    def read(self, key: str) -> tuple[str, bytes | None]:
        row = self._rows.get(id=key)
        return row.arguments, row.outcome

    def send_again(self, copies: list[Any]) -> None:
        from tq.integrations.django.outbox import models, storage  # deferred: as above

        for columns in copies:
            storage.insert(self._connection, models.OutboxTask(**columns))
