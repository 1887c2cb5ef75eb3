"""How an App reaches the broker: its connection settings and its clients."""

from __future__ import annotations

import os
import ssl
import threading
import weakref
from collections.abc import Sequence
from functools import lru_cache
from typing import TYPE_CHECKING, ClassVar, NamedTuple, TypedDict

from tq.app.hints import warn_once
from tq.app.namespace_checks import Destination
from tq.app.values.encrypted_text import give_keys
from tq.credentials import mask_address, optional_key
from tq.errors import BadRequest, BrokerUnavailable
from tq.namespaces import DEFAULT_NAMESPACE
from tq.parsing import Duration, Location, duration_s, parse_location

if TYPE_CHECKING:
    from tq.app.values.encryption import Encryption
    from tq.app.values.offload import Offload
    from tq.client.aio import AsyncClient
    from tq.client.sync import Client
    from tq.workflow import Node

DEFAULT_BROKER = "127.0.0.1:6379"
LOCATIONS_REMEMBERED_MAX = 256

_WITH_TASKS: weakref.WeakKeyDictionary[AppConnection, None] = weakref.WeakKeyDictionary()
"""The Apps that have tasks, oldest first."""
_CONNECTED: weakref.WeakSet[AppConnection] = weakref.WeakSet()
"""The Apps that have created a client."""


class ConnectionSettings(TypedDict):
    """Connection arguments for `Client` and `AsyncClient`."""

    addresses: str | Sequence[str]
    api_key: str | None
    tls: ssl.SSLContext | bool


class _Replaced(NamedTuple):
    """Where the served App would send, if its worker had not been given another address."""

    location: Location
    api_key: str | None

    def covers(self, location: Location, api_key: str | None) -> bool:
        """Whether these settings select the same namespace of the same cluster."""
        return (
            location.namespace == self.location.namespace
            and not set(location.addresses).isdisjoint(self.location.addresses)
            and (bool(location.namespace) or api_key == self.api_key)
        )


class AppConnection:
    """The part of an App that needs no task definitions. It connects on first use."""

    keeps_address: ClassVar[bool] = False
    """Whether its own address applies even if the worker replaces that one."""
    _worker_settings: ClassVar[ConnectionSettings | None] = None
    """The connection of the worker that runs in this process, if any."""
    _replaced: ClassVar[_Replaced | None] = None
    _encryption: Encryption | None = None
    _offload: Offload | None = None
    _is_served = False

    def __init__(
        self,
        broker_addr: str | Sequence[str] | None = None,
        *,
        api_key: str | None = None,
        tls: ssl.SSLContext | bool | None = None,
        send_timeout: Duration | None = None,
    ) -> None:
        self._broker_addr = mask_address(broker_addr) if isinstance(broker_addr, str) else broker_addr
        self._api_key = optional_key(api_key)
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
    def offload(self) -> Offload | None:
        """The object store that the App was created with."""
        return self._offload

    @property
    def client(self) -> Client:
        """The App's blocking client. Created on first use; thread-safe."""
        if (client := self._client) is not None:
            return client
        with self._client_lock:
            if self._client is None:
                from tq.client.sync import Client  # deferred: most worker processes never send

                self._client = give_keys(Client(**self.dialing()), self._encryption)
                _CONNECTED.add(self)
            return self._client

    @property
    def async_client(self) -> AsyncClient:
        """The App's async client. Created on first use; works on any event loop."""
        with self._client_lock:
            if self._async_client is None:
                from tq.client.aio import AsyncClient

                self._async_client = give_keys(AsyncClient(**self.dialing()), self._encryption)
                _CONNECTED.add(self)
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

        Other Apps in the process follow if they have no address, or the namespace that the worker replaces.
        """
        own, worker = _location(self._addresses()), _location(dialing["addresses"])
        # Without namespaces, an App that has an address keeps it, as in earlier releases.
        is_moved = own != worker and bool(own.namespace or worker.namespace)
        AppConnection._replaced = _Replaced(own, self._key()) if is_moved else None
        AppConnection._worker_settings = dialing
        self._broker_addr = self._api_key = self._tls = None
        self._is_served = True
        for app in {self, *_CONNECTED}:
            if app._followed_worker() is not None:
                with app._client_lock:
                    # Not closed: the application may have kept a reference at import.
                    app._client = app._async_client = None

    def dialing(self) -> ConnectionSettings:
        """Return the addresses, API key and TLS setting that the App's clients use."""
        tls, worker = self._tls, self._followed_worker()
        if worker is None:
            self._warn_if_left_behind()
        elif tls is None or self._broker_addr:  # its own setting was for the address that is replaced
            tls = worker["tls"]
        if tls is None:
            from tq.client.tls import context_of_environment

            tls = context_of_environment(os.environ) or False
        return {"addresses": self._addresses(), "api_key": self._key(), "tls": tls}

    @property
    def has_address(self) -> bool:
        """Whether the App, the worker or the environment names a broker."""
        return bool(self._broker_addr or AppConnection._worker_settings or os.environ.get("TQ_BROKER_ADDR"))

    @property
    def destination(self) -> Destination:
        """The namespace that the App sends to, as far as that is known without connecting."""
        if not self.has_address:
            return Destination()
        named = _location(self._addresses()).namespace
        namespace = named or ("" if self._key() else DEFAULT_NAMESPACE)
        return Destination(namespace, is_named=bool(named), is_own=bool(self._broker_addr) or self._is_served)

    def _addresses(self) -> str | Sequence[str]:
        if (worker := self._followed_worker()) is not None:
            return worker["addresses"]
        return self._broker_addr or mask_address(os.environ.get("TQ_BROKER_ADDR", "")) or DEFAULT_BROKER

    def _key(self) -> str | None:
        if (worker := self._followed_worker()) is None:
            return self._own_key()
        replaced = AppConnection._replaced
        is_replaced = self._broker_addr and replaced is not None and self._api_key == replaced.api_key
        return worker["api_key"] if is_replaced else self._api_key or worker["api_key"]

    def _own_key(self) -> str | None:
        return self._api_key or optional_key(os.environ.get("TQ_API_KEY"), "TQ_API_KEY")

    def _followed_worker(self) -> ConnectionSettings | None:
        """Return the connection of this process's worker, if the App uses that one."""
        worker, replaced = AppConnection._worker_settings, AppConnection._replaced
        if worker is None or not self._broker_addr:
            return worker
        if self.keeps_address:
            return None
        if replaced is not None and replaced.covers(_location(self._broker_addr), self._own_key()):
            return worker
        return None

    def _warn_if_left_behind(self) -> None:
        """Other addresses may be another cluster, or the same one by other names."""
        worker, replaced = AppConnection._worker_settings, AppConnection._replaced
        if worker is None or replaced is None or self.keeps_address:
            return
        own, served = _location(self._addresses()), _location(worker["addresses"])
        if own.addresses and own.namespace == replaced.location.namespace != served.namespace:
            warn_once(
                f"this worker serves {served.urls[0]} instead of its App's namespace, but "
                f"another App still sends to {own.urls[0]}; to move it too, leave out its address"
            )

    def _explain_address(self, error: BrokerUnavailable) -> None:
        if isinstance(self._broker_addr, str) and ":" not in self._broker_addr:
            error.add_note(
                f"In App({self._broker_addr!r}), the argument is the broker's host, not an app name."
            )

    def _mark_has_tasks(self) -> None:
        _WITH_TASKS[self] = None


def _location(addresses: str | Sequence[str]) -> Location:
    """Invalid addresses give an empty location. They matter only to a client, which explains the error."""
    return _parse_location(addresses if isinstance(addresses, str) else ",".join(addresses))


@lru_cache(LOCATIONS_REMEMBERED_MAX)
def _parse_location(addresses: str) -> Location:
    try:
        return parse_location(addresses)
    except BadRequest:
        return Location(())


def newest_with_tasks() -> AppConnection | None:
    """Return the newest App that has tasks, if any."""
    return next(reversed(list(_WITH_TASKS)), None)
