"""Keeps a second application out of a queue, if a key prefix or `broker_vhost` was all that kept them apart.

Only the URL selects a namespace: applying these settings would strand the tasks of those who have them. So
the namespace records the settings of each queue's first application, if it has any, and refuses others.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import lru_cache
from typing import Any

from tq import BadRequest, Client, Outcome, RateLimited, TqError
from tq.integrations.celery.settings import PREFIX_OPTIONS

KEY = "celery:application"
"""The key of the record of which application uses each queue.

The record has a sealed field `first-user QUEUE`. Old ones add `second-user QUEUE` and `SETTING QUEUE`.
"""
SETTINGS = (*PREFIX_OPTIONS, "broker_vhost")
USERS = ("first-user", "second-user")
"""The prefixes of the fields that record the settings of the applications that use a queue."""
CALL_SECONDS = 2.0
CLAIM_SECONDS = 10.0
"""The timeout of a queue's claim. A send waits for it, so it outlasts an election."""
CHECKS_REMEMBERED_MAX = 1_024
_REMEDY = (
    "use separate queues, or run `tq-admin namespaces create NAME` and end broker_url with /NAME. If the"
    f" setting has only changed, reset the record with `tq-admin kv delete {KEY}`"
)

Settings = tuple[tuple[str, bytes], ...]


class SharedQueueCheck:
    """Keeps applications with different key prefixes or virtual hosts from sharing a queue.

    It compares the settings of one kombu connection with those recorded for the queue.
    """

    def __init__(self, connection: Any, client: Client) -> None:
        self._client = client
        self._settings = _settings_of(connection)

    def claim(self, queue: str) -> None:
        """Claim a queue for this application.

        Call before using a queue. Raises BadRequest if an application with other settings was first.
        """
        _claim(self._client, self._settings, queue)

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
        _claim.cache_clear()

    def _other_users(self, queue: str) -> Iterator[str]:
        with _unless_refused():
            for name in (*USERS, *SETTINGS):  # an old record has only the latter
                value = self._client.kv.get(KEY, field=f"{name} {queue}", call_timeout=CALL_SECONDS)
                if value is not None and name in USERS:
                    yield value.decode("utf-8", "replace")
                elif value is not None and (name, value) not in self._settings:
                    yield _describe(((name, value),))


@lru_cache(CHECKS_REMEMBERED_MAX)
def _claim(client: Client, settings: Settings, queue: str) -> None:
    """Claim a queue for this application.

    A process asks the broker once for each queue, and again after a refusal.
    """
    own = _describe(settings).encode()
    first = None
    with _unless_refused():
        first = _record_first(client, f"{USERS[0]} {queue}", own)
    if first not in (own, None):
        raise BadRequest(
            f"this application has {own.decode()}, but the queue {queue!r} belongs to a Celery application"
            f" with {(first or b'').decode('utf-8', 'replace')}. These settings do not separate queues on tq,"
            f" so the two would run each other's tasks; {_REMEDY}"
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
    recorded = client.kv.get(KEY, field=field, call_timeout=CLAIM_SECONDS)
    if recorded is not None:
        return recorded
    client.kv.put(KEY, value, field=field, seal=True, call_timeout=CLAIM_SECONDS)
    return client.kv.get(KEY, field=field, call_timeout=CLAIM_SECONDS)  # another may have been first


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
