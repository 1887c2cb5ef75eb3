"""Warns when two applications that a key prefix or `broker_vhost` used to keep apart share a queue.

Only the URL selects a namespace: applying these settings now would strand the tasks of those who have them.
So the namespace records the first value of each for every queue, and a process with another value logs a
warning. A process without the setting is not checked.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from functools import lru_cache
from typing import Any

from tq import Client, Outcome, RateLimited, TqError
from tq.integrations.celery.settings import PREFIX_OPTIONS

KEY = "celery:application"
"""It has a sealed field `SETTING QUEUE` for each pair. The fields without a queue are those of tq 0.3.0."""
CALL_SECONDS = 2.0
CHECKS_REMEMBERED_MAX = 1_024

log = logging.getLogger("tq.celery")


class SharedQueueCheck:
    """Compares the settings of one kombu connection with the record."""

    def __init__(self, connection: Any, client: Client) -> None:
        self._client = client
        self._settings = _settings_of(connection)

    def warn(self, *queues: str) -> None:
        """Check each queue once per process. Never raises TqError."""
        if not self._settings:
            return
        with suppress(TqError):  # the next use of the queue checks again
            for queue in queues:
                for name, value in self._settings.items():
                    _check(self._client, name, value, queue)


@lru_cache(CHECKS_REMEMBERED_MAX)
def _check(client: Client, name: str, value: bytes, queue: str) -> None:
    try:
        recorded = _record_first(client, f"{name} {queue}", value)
    except TqError as error:
        if error.outcome is Outcome.REJECTED and not isinstance(error, RateLimited):
            return  # it would be refused every time, as for a key without write_kv
        raise
    if recorded not in (value, None):
        log.warning(
            f"{name} is {_shown(value)}, but the queue {queue!r} is also used by a Celery application with"
            f" {_shown(recorded)}. tq ignores {name}, so the two run each other's tasks; use separate queues,"
            " or run `tq-admin namespaces create NAME` and end broker_url with /NAME. If the setting has only"
            f" changed, reset the record with `tq-admin kv delete {KEY}`"
        )


def _record_first(client: Client, field: str, value: bytes) -> bytes | None:
    """Store the value unless the field has one, and return what it has."""
    recorded = client.kv.get(KEY, field=field, call_timeout=CALL_SECONDS)
    if recorded is not None:
        return recorded
    client.kv.put(KEY, value, field=field, seal=True, call_timeout=CALL_SECONDS)
    return client.kv.get(KEY, field=field, call_timeout=CALL_SECONDS)  # another may have been first


def _settings_of(connection: Any) -> dict[str, bytes]:
    settings = {name: connection.transport_options.get(name) for name in PREFIX_OPTIONS}
    if connection.virtual_host != "/":
        settings["broker_vhost"] = connection.virtual_host
    return {
        name: value if isinstance(value, bytes) else str(value).encode("utf-8", "replace")
        for name, value in settings.items()
        if value
    }


def _shown(value: bytes) -> str:
    return repr(value.decode("utf-8", "replace"))
