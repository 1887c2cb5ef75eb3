"""Keeps two applications that rely on a key prefix or on `broker_vhost` from sharing one namespace.

Only the URL selects a namespace: applying these settings now would strand the tasks of those who have them.
So the namespace records the first value of each, and a process with another value is refused. A process
without the setting is not checked.
"""

from __future__ import annotations

import logging
import threading
from typing import Any

from celery.exceptions import ImproperlyConfigured

from tq import Client, Outcome, RateLimited, TqError
from tq.integrations.celery.endpoint import endpoint_of, is_tq_url
from tq.integrations.celery.settings import PREFIX_OPTIONS

KEY = "celery:application"
"""It has a sealed field for each setting."""
RETRY_SECONDS = 2.0

log = logging.getLogger("tq.celery")


def check_separation(connection: Any, client: Client, timeout_s: float | None) -> None:
    """Check a kombu connection's settings. Raises ImproperlyConfigured, or TqError if it cannot tell."""
    for name, value in _settings_of(connection).items():
        recorded = client.kv.get(KEY, field=name, call_timeout=timeout_s)
        if recorded is None:
            client.kv.put(KEY, value, field=name, seal=True, call_timeout=timeout_s)
            recorded = client.kv.get(KEY, field=name, call_timeout=timeout_s)  # another may have been first
        if recorded not in (value, None):
            raise ImproperlyConfigured(
                f"{name} is {_shown(value)}, but this tq namespace is used by a Celery application with"
                f" {_shown(recorded)}. tq ignores {name}, so the two would run each other's tasks; run"
                " `tq-admin namespaces create NAME` and end broker_url with /NAME. If the setting has only"
                f" changed, reset the record with `tq-admin kv delete {KEY}`"
            )


def check_app_separation(app: Any, *, waits: bool) -> None:
    """The same at start-up, for a Celery application. It connects only if there is something to check.

    waits: wait until the broker can be reached. Otherwise the check is left to the first connection.
    """
    while True:
        try:
            return _check_brokers(app)
        except TqError as error:
            if not waits:
                return None
            if error.outcome is Outcome.REJECTED and not isinstance(error, RateLimited):
                raise ImproperlyConfigured(f"cannot check the key prefix or virtual host: {error}") from None
            log.warning("waiting for the broker, to check the key prefix or virtual host: %s", error)
            threading.Event().wait(RETRY_SECONDS)


def _check_brokers(app: Any) -> None:
    for url in dict.fromkeys((app.conf.broker_read_url, app.conf.broker_write_url)):
        if is_tq_url(url := url or app.conf.broker_url):
            connection = app.connection_for_read(url)
            client = endpoint_of(url, app.conf.broker_password).client
            check_separation(connection, client, connection.connect_timeout or None)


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
