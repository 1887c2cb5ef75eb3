"""Tells `once.step` which rows its function has added to an outbox."""

from contextvars import ContextVar
from typing import Any

SENT: ContextVar[list[tuple[object, Any]] | None] = ContextVar("tq_once_sent", default=None)
"""The outbox rows that a `once.step` has inserted, each after its connection.

It is None outside the function of a `once.step` in a task.
"""


def note_sent(connection: object, row: object) -> None:
    if (sent := SENT.get()) is not None:
        sent.append((connection, row))
