"""Detects that two applications that a key prefix or `broker_vhost` used to keep apart share a queue.

Only the URL selects a namespace: applying these settings now would strand the tasks of those who have them.
So the namespace records the first value of each for every queue, and a process with another value logs a
warning. It also records the first two combinations, of which one may be to have no such setting. A purge is
refused if either differs from the caller's, since it would delete the other application's tasks.
"""

import logging
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import lru_cache
from typing import Any

from tq import BadRequest, Client, Outcome, RateLimited, TqError
from tq.integrations.celery.settings import PREFIX_OPTIONS

KEY = "celery:application"
"""It has a sealed field `SETTING QUEUE` for each pair. Old fields without a queue are ignored."""
SETTINGS = (*PREFIX_OPTIONS, "broker_vhost")
USERS = ("first-user", "second-user")
"""With a queue, these name the fields that hold all the settings of an application that uses it."""
CALL_SECONDS = 2.0
CHECKS_REMEMBERED_MAX = 1_024
_REMEDY = (
    "use separate queues, or run `tq-admin namespaces create NAME` and end broker_url with /NAME. If the"
    f" setting has only changed, reset the record with `tq-admin kv delete {KEY}`"
)

Settings = tuple[tuple[str, bytes], ...]

log = logging.getLogger("tq.celery")


class SharedQueueCheck:
    """Compares the settings of one kombu connection with the record."""

    def __init__(self, connection: Any, client: Client) -> None:
        self._client = client
        self._settings = _settings_of(connection)

    def record(self, queue: str) -> None:
        """Record and check each queue once per process. Never raises TqError."""
        with suppress(TqError):  # the next use of the queue checks again
            _record(self._client, self._settings, queue)

    def check_purge(self, queue: str) -> None:
        """Raise BadRequest if an application with other settings has used the queue."""
        own = _describe(self._settings)
        if other := next((each for each in self._other_users(queue) if each != own), ""):
            raise BadRequest(
                f"the queue {queue!r} was not purged: this application has {own}, but a Celery application"
                f" with {other} also uses the queue, and its tasks would be deleted too; {_REMEDY}"
            )

    def forget(self, queue: str) -> None:
        """Remove the record of a queue that has been deleted."""
        with _unless_refused():
            for name in (*USERS, *SETTINGS):
                self._client.kv.delete(KEY, field=f"{name} {queue}", call_timeout=CALL_SECONDS)
        _record.cache_clear()

    def _other_users(self, queue: str) -> Iterator[str]:
        with _unless_refused():
            for name in (*USERS, *SETTINGS):  # an old record has only the latter
                value = self._client.kv.get(KEY, field=f"{name} {queue}", call_timeout=CALL_SECONDS)
                if value is not None and name in USERS:
                    yield value.decode("utf-8", "replace")
                elif value is not None and (name, value) not in self._settings:
                    yield _describe(((name, value),))


@lru_cache(CHECKS_REMEMBERED_MAX)
def _record(client: Client, settings: Settings, queue: str) -> None:
    with _unless_refused():
        own = _describe(settings).encode()
        for user in USERS:
            if _record_first(client, f"{user} {queue}", own) == own:
                break
        for name, value in settings:
            if (recorded := _record_first(client, f"{name} {queue}", value)) not in (value, None):
                log.warning(
                    f"{name} is {_shown(value)}, but the queue {queue!r} is also used by a Celery application"
                    f" with {_shown(recorded or b'')}. tq ignores {name}, so the two run each other's tasks;"
                    f" {_REMEDY}"
                )


@contextmanager
def _unless_refused() -> Iterator[None]:
    """Ignore an error that every try would meet, as with a key that may not use the key-value store."""
    try:
        yield
    except TqError as error:
        if error.outcome is not Outcome.REJECTED or isinstance(error, RateLimited):
            raise


def _record_first(client: Client, field: str, value: bytes) -> bytes | None:
    """Store the value unless the field has one, and return what it has."""
    recorded = client.kv.get(KEY, field=field, call_timeout=CALL_SECONDS)
    if recorded is not None:
        return recorded
    client.kv.put(KEY, value, field=field, seal=True, call_timeout=CALL_SECONDS)
    return client.kv.get(KEY, field=field, call_timeout=CALL_SECONDS)  # another may have been first


def _settings_of(connection: Any) -> Settings:
    settings = {name: connection.transport_options.get(name) for name in PREFIX_OPTIONS}
    if connection.virtual_host != "/":
        settings["broker_vhost"] = connection.virtual_host
    return tuple(
        (name, value if isinstance(value, bytes) else str(value).encode("utf-8", "replace"))
        for name, value in settings.items()
        if value
    )


def _describe(settings: Settings) -> str:
    given = " and ".join(f"{name}={_shown(value)}" for name, value in settings)
    return given or f"none of {', '.join(SETTINGS)}"


def _shown(value: bytes) -> str:
    return repr(value.decode("utf-8", "replace"))
