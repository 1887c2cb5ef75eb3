"""What offloaded values and continuous backups share: obstore's URLs, its errors and its threads."""

from __future__ import annotations

import os
import re
import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from contextvars import copy_context
from typing import Any, TypeVar

T = TypeVar("T")

SCHEMES = ("s3", "gs", "az", "file")
URL_EXAMPLES = "s3://bucket/prefix, gs://bucket/prefix, az://container/prefix or file:///absolute/directory"
REQUEST_RETRIES_MAX = 3
"""obstore's own retries of a request."""
_VARIABLE_PREFIXES = {"s3": "AWS_", "gs": "GOOGLE_", "az": "AZURE_"}


def is_url(text: str) -> bool:
    """Whether it has a scheme, supported or not. Taken as a path, it would name a directory such as `s3:`."""
    return re.match(r"[A-Za-z][A-Za-z0-9+.-]*://", text) is not None


def is_store_url(text: str) -> bool:
    scheme, _, path = text.partition("://")
    return scheme in SCHEMES and bool(path.strip("/")) and path.startswith("/") == (scheme == "file")


def open_store(url: str, *, create: bool = True, timeout_s: float | None = None) -> Any:
    """Return an obstore store, without making a request.

    create: make a missing directory. timeout_s: the limit of a request, unless the environment sets one.
    """
    from obstore import store  # deferred: tq-sdk has it only as an extra

    if url.startswith("file:"):
        return store.LocalStore.from_url(url, mkdir=create)
    options: Any = timeout_s and {"timeout": f"{timeout_s:.0f}s", **_client_options(url.partition(":")[0])}
    return store.from_url(url, retry_config={"max_retries": REQUEST_RETRIES_MAX}, client_options=options)


def _client_options(scheme: str) -> dict[str, str]:
    """Return the HTTP options in the environment. obstore ignores them all once it is given any."""
    from obstore import exceptions, store  # deferred: as above

    prefix = _VARIABLE_PREFIXES[scheme]
    options: dict[str, str] = {}
    for name, value in os.environ.items():
        if name.startswith(prefix):
            option: Any = {name.removeprefix(prefix).lower(): value}
            with suppress(ValueError, exceptions.UnknownConfigurationKeyError):
                store.HTTPStore("http://localhost", client_options=option)  # makes no request
                options |= option
    return options


def directory_of(opened: object) -> str | None:
    """Return the directory of a local store. obstore leaves its writes in the page cache."""
    from obstore import store  # deferred: as above

    return str(opened.prefix or "/") if isinstance(opened, store.LocalStore) and os.name == "posix" else None


def sync_paths(*paths: str | os.PathLike[str]) -> None:
    for path in paths:
        descriptor = os.open(path, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)


def summarize(error: BaseException) -> str:
    """Return the text of obstore's error, without its dump of Rust values."""
    return str(error).partition("\n\nDebug source")[0][:500]


def start_thread(work: Callable[[], T]) -> Future[T]:
    """Run `work` in a thread of its own. In a shared pool, an outage would hold up unrelated work."""
    future: Future[T] = Future()
    future.set_running_or_notify_cancel()

    def run() -> None:
        try:
            future.set_result(work())
        except BaseException as error:  # noqa: BLE001  the caller gets it
            future.set_exception(error)

    threading.Thread(target=copy_context().run, args=(run,), name="tq-offload", daemon=True).start()
    return future


async def in_thread(function: Callable[..., T], *args: object) -> T:
    import asyncio  # deferred: programs that only send do not need it

    return await asyncio.wrap_future(start_thread(lambda: function(*args)))
