"""How an App reaches the broker: its connection settings and its clients."""

from __future__ import annotations

import os
import ssl
import threading
import weakref
from collections.abc import Sequence
from typing import TYPE_CHECKING, ClassVar, TypedDict

from tq.errors import BrokerUnavailable
from tq.parsing import Duration, duration_s

if TYPE_CHECKING:
    from tq.app.encryption import Encryption
    from tq.client.aio import AsyncClient
    from tq.client.sync import Client
    from tq.workflow import Node

DEFAULT_BROKER = "127.0.0.1:6379"

_WITH_TASKS: weakref.WeakKeyDictionary[AppConnection, None] = weakref.WeakKeyDictionary()
"""The Apps that have tasks, oldest first."""


class ConnectionSettings(TypedDict):
    """Connection arguments for `Client` and `AsyncClient`."""

    addresses: str | Sequence[str]
    api_key: str | None
    tls: ssl.SSLContext | bool


class AppConnection:
    """The part of an App that needs no task definitions. It connects on first use."""

    _worker_settings: ClassVar[ConnectionSettings | None] = None
    """The connection of the worker that runs in this process, if any."""
    _encryption: Encryption | None = None

    def __init__(
        self,
        broker_addr: str | Sequence[str] | None = None,
        *,
        api_key: str | None = None,
        tls: ssl.SSLContext | bool | None = None,
        send_timeout: Duration | None = None,
    ) -> None:
        self._broker_addr = broker_addr
        self._api_key = api_key
        self._tls = tls
        self._send_timeout_s = None if send_timeout is None else duration_s(send_timeout, "send_timeout")
        self._client_lock = threading.Lock()
        self._client: Client | None = None
        self._async_client: AsyncClient | None = None

    @property
    def encryption(self) -> Encryption | None:
        """The keys that the App was created with."""
        return self._encryption

    @property
    def client(self) -> Client:
        """The App's blocking client. Created on first use; thread-safe."""
        if (client := self._client) is not None:
            return client
        with self._client_lock:
            if self._client is None:
                from tq.client.sync import Client  # deferred: most worker processes never send

                self._client = Client(**self.dialing())
            return self._client

    @property
    def async_client(self) -> AsyncClient:
        """The App's async client. Created on first use; works on any event loop."""
        with self._client_lock:
            if self._async_client is None:
                from tq.client.aio import AsyncClient

                self._async_client = AsyncClient(**self.dialing())
            return self._async_client

    def submit_workflow(self, root: Node) -> str:
        """Submit a workflow's tree and return its id. `send` on a chain or group ends here."""
        try:
            return self.client.submit_workflow(root, call_timeout=self._send_timeout_s)
        except BrokerUnavailable as error:
            self._explain_address(error)
            raise

    async def asubmit_workflow(self, root: Node) -> str:
        """`submit_workflow` for async code."""
        try:
            return await self.async_client.submit_workflow(root, call_timeout=self._send_timeout_s)
        except BrokerUnavailable as error:
            self._explain_address(error)
            raise

    def close(self) -> None:
        """Close the blocking client. The App reconnects if it is used again."""
        with self._client_lock:
            client, self._client = self._client, None
        if client is not None:
            client.close()

    async def aclose(self) -> None:
        """Close the async client's connections on the running event loop."""
        with self._client_lock:
            client, self._async_client = self._async_client, None
        if client is not None:
            await client.close()

    def adopt_worker_connection(self, dialing: ConnectionSettings) -> None:
        """Connect as the worker does. Called by `tq-worker` on the App that it serves.

        Other Apps in the process follow, unless they were given their own address.
        """
        AppConnection._worker_settings = dialing
        self._broker_addr = self._api_key = self._tls = None
        with self._client_lock:
            # Not closed: the application may have kept a reference at import.
            self._client = self._async_client = None

    def dialing(self) -> ConnectionSettings:
        """Return the addresses, API key and TLS setting that the App's clients use."""
        worker = AppConnection._worker_settings
        if worker is not None and not self._broker_addr:
            return {
                "addresses": worker["addresses"],
                "api_key": self._api_key or worker["api_key"],
                "tls": worker["tls"] if self._tls is None else self._tls,
            }
        tls = self._tls
        if tls is None:
            from tq.client.tls import context_of_environment

            tls = context_of_environment(os.environ) or False
        return {
            "addresses": self._broker_addr or os.environ.get("TQ_BROKER_ADDR") or DEFAULT_BROKER,
            "api_key": self._api_key or os.environ.get("TQ_API_KEY") or None,
            "tls": tls,
        }

    def _explain_address(self, error: BrokerUnavailable) -> None:
        if isinstance(self._broker_addr, str) and ":" not in self._broker_addr:
            error.add_note(
                f"In App({self._broker_addr!r}), the argument is the broker's host, not an app name."
            )

    def _mark_has_tasks(self) -> None:
        _WITH_TASKS[self] = None


def newest_with_tasks() -> AppConnection | None:
    """Return the newest App that has tasks, if any."""
    return next(reversed(list(_WITH_TASKS)), None)
