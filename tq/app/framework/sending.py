"""Helpers for an integration that sends tasks through a transaction or a connection of its own."""

from tq.app.sending.connection import AppConnection, ConnectionSettings
from tq.app.sending.plain_sends import note_plain_send
from tq.app.tasks.prepared import Prepared, check_calls
from tq.app.values.object_store import in_thread
from tq.app.values.stored import ValueOwner, from_stored, to_stored

__all__ = [
    "AppConnection",
    "ConnectionSettings",
    "Prepared",
    "ValueOwner",
    "check_calls",
    "from_stored",
    "in_thread",
    "note_plain_send",
    "to_stored",
]
