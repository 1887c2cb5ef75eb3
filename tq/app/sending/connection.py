"""How an App reaches the broker: its connection settings, its clients and its submits."""

from __future__ import annotations

import logging
import os
import ssl
import weakref
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple, Protocol, TypedDict

from tq.app.control import WorkerKeyRefused
from tq.app.hints import warn_once
from tq.app.interpreter.shared_locks import new_shared_lock
from tq.app.sending.address_hints import cure_for, warn_if_module_name
from tq.app.sending.hooks import SendHooks
from tq.app.sending.namespace_checks import Destination
from tq.app.values.classes import ValueTypes
from tq.app.values.encrypted_text import give_keys
from tq.app.values.large_results import ResultReader
from tq.app.values.offloader import Offloader
from tq.app.values.serialization import STANDARD_TYPES
from tq.client.environment import address_of_environment, key_of_environment
from tq.clock import Clock, SystemClock
from tq.errors import AuthenticationFailed, BadRequest, BrokerUnavailable, TqError
from tq.messages import Existing
from tq.model import ids
from tq.model.credentials import mask_address, optional_key
from tq.model.namespaces import DEFAULT_NAMESPACE
from tq.model.parsing import Address, Duration, Location, duration_s, parse_location
from tq.model.task import TaskSpec

if TYPE_CHECKING:
    from tq.app.values.encryption import Encryption
    from tq.app.values.offload import Offload
    from tq.client.aio.client import AsyncClient
    from tq.client.sync.client import Client
    from tq.workflows.tree import Node

LOCATIONS_REMEMBERED_MAX = 256
CONNECTION_ARGUMENTS = ("broker_addr", "api_key", "tls", "send_timeout")

_WITH_TASKS: weakref.WeakKeyDictionary[AppConnection, None] = weakref.WeakKeyDictionary()
"""The connections of the Apps that have tasks, oldest first."""
_CONNECTED: weakref.WeakSet[AppConnection] = weakref.WeakSet()
"""The connections that have created a client."""
_TOO_LATE = "the App has already connected; call it before the first send, or after app.close() and aclose()"
_TOO_LATE_IN_WORKER = (
    "the worker has already connected; call it while the App's module is imported, or give it to tq-worker"
)


class ConnectionSettings(TypedDict):
    """Connection arguments for `Client` and `AsyncClient`."""

    addresses: str | Sequence[str]
    api_key: str | None
    tls: ssl.SSLContext | bool


class _Arguments(NamedTuple):
    """The validated CONNECTION_ARGUMENTS."""

    broker_addr: str | Sequence[str] | None
    api_key: str | None
    tls: ssl.SSLContext | bool | None
    send_timeout_s: float | None


class _Replaced(NamedTuple):
    """The address and API key that an App had before `tq-worker` was given another broker address."""

    location: Location
    api_key: str | None

    def covers(self, location: Location, api_key: str | None) -> bool:
        """Whether these settings select the same namespace of the same cluster."""
        return (
            location.namespace == self.location.namespace
            and not set(location.addresses).isdisjoint(self.location.addresses)
            and (bool(location.namespace) or api_key == self.api_key)
        )


class AppLike(Protocol):
    """The interface of an App that the modules below it use, since they cannot import App."""

    _connection: AppConnection


class AppConnection:
    """What an App's senders, handles and steps use to reach the broker. It connects on first use."""

    commit_hook: ClassVar[Callable[[Any, Any], None] | None] = None
    """Submits an App's prepared call if the database transaction commits. Set by a framework integration."""
    keeps_address: ClassVar[bool] = False
    """Whether the App's own address applies even if the worker replaces that one."""
    _worker_settings: ClassVar[ConnectionSettings | None] = None
    """The connection of the worker that runs in this process, if any."""
    _replaced: ClassVar[_Replaced | None] = None
    running_since_ms = float("inf")
    """When this process began to run the App's tasks."""
    _offloader: Offloader | None = None
    _owner_with_tasks: AppLike | None = None
    """A strong reference to the App once it has tasks, for its task functions.

    Without any, it can be freed.
    """
    _given_connection: _Arguments
    """The connection arguments as the application gave them. A worker's settings do not change this."""
    _is_served = False
    _is_overridden = False
    """Whether the App's worker was given an address, which overrides that of a later `configure`."""
    _is_connected = False
    """Whether a client has been handed out and not closed."""

    def __init__(
        self,
        broker_addr: str | Sequence[str] | None = None,
        *,
        api_key: str | None = None,
        tls: ssl.SSLContext | bool | None = None,
        send_timeout: Duration | None = None,
        encryption: Encryption | None = None,
        offload: Offload | None = None,
        clock: Clock | None = None,
        new_id: Callable[[], bytes] = ids.new_id,
        owner: AppLike | None = None,
        value_types: ValueTypes = STANDARD_TYPES,
        check_holders: Callable[[list[TaskSpec], list[Existing], bool], None] = lambda *_: None,
    ) -> None:
        """Validate the settings, which are those of `App`.

        value_types: the application classes that any of the App's tasks may send.
        check_holders: raises if a submit has returned existing tasks that cannot stand for the sent ones.
        """
        self.encryption = encryption
        self.offload = offload
        if offload is not None:
            self._offloader = Offloader(offload._store, offload._earlier, lambda: self.client)
        self.clock: Clock = clock or SystemClock()
        self.value_types = value_types
        self._new_id = new_id
        self._owner: Callable[[], AppLike | None] = (lambda: None) if owner is None else weakref.ref(owner)
        self._check_holders = check_holders
        self._client_lock = new_shared_lock()
        self._client: Client | None = None
        self._async_client: AsyncClient | None = None
        self.send_hooks = SendHooks()
        self._set_connection(_checked_arguments(broker_addr, api_key, tls, send_timeout))
        warn_if_module_name(broker_addr)

    def configure(
        self,
        broker_addr: str | Sequence[str] | None = None,
        *,
        api_key: str | None = None,
        tls: ssl.SSLContext | bool | None = None,
        send_timeout: Duration | None = None,
    ) -> None:
        """Apply the arguments of `App.configure`."""
        given = _checked_arguments(broker_addr, api_key, tls, send_timeout)
        with self._client_lock:
            pairs = zip(self._given_connection, given, strict=True)
            wanted = _Arguments._make(old if new is None else new for old, new in pairs)
            if not (self._is_connected or self._is_served):
                self._set_connection(wanted)
            elif late := self._late_changes(given):
                reason = _TOO_LATE_IN_WORKER if self._is_served else _TOO_LATE
                raise BadRequest(f"app.configure cannot change {' and '.join(late)}: {reason}")
            else:
                self.send_timeout_s = wanted.send_timeout_s
                self._given_connection = self._given_connection._replace(send_timeout_s=wanted.send_timeout_s)

    def _set_connection(self, arguments: _Arguments) -> None:
        self._given_connection = arguments
        self._broker_addr, self._api_key, self._tls, self.send_timeout_s = arguments

    def _late_changes(self, given: _Arguments) -> list[str]:
        """Name the arguments of a late `configure` that differ from those with which the App has
        connected.
        """
        own, used = self._given_connection, self.dialing()
        address, is_overridden = given.broker_addr, self._is_overridden
        is_harmless = (
            address is None
            or any(_is_same_address(address, each) for each in (own.broker_addr, used["addresses"]))
            or (
                is_overridden
                and bool(_location(used["addresses"]).namespace or not _location(address).namespace)
            ),
            given.api_key in (None, own.api_key, used["api_key"])
            or (is_overridden and bool(used["api_key"])),
            given.tls in (None, own.tls, used["tls"]) or (is_overridden and bool(used["tls"])),
            given.send_timeout_s in (None, own.send_timeout_s) or not self._is_connected,
        )
        return [name for name, is_ok in zip(CONNECTION_ARGUMENTS, is_harmless, strict=True) if not is_ok]

    @property
    def owner(self) -> AppLike | None:
        """The App that holds this connection, unless there is none or it has been freed."""
        return self._owner()

    @property
    def _results(self) -> ResultReader:
        return ResultReader(lambda: self.client)

    @property
    def client(self) -> Client:
        """The App's blocking client. Created on first use; thread-safe."""
        if (client := self._client) is not None:
            return client
        with self._client_lock:
            if self._client is None:
                from tq.client.sync.client import Client  # deferred: most worker processes never send

                self._client = self._own_client(Client(**self.dialing()))
            return self._client

    @property
    def async_client(self) -> AsyncClient:
        """The App's async client. Created on first use; works on any event loop."""
        if (client := self._async_client) is not None:
            return client
        with self._client_lock:
            if self._async_client is None:
                from tq.client.aio.client import AsyncClient

                self._async_client = self._own_client(AsyncClient(**self.dialing()))
            return self._async_client

    def _own_client[AnyClient: Client | AsyncClient](self, client: AnyClient) -> AnyClient:
        self._is_connected = True
        _CONNECTED.add(self)
        on_outage = partial(_warn_of_outage, self._broker_addr, client._options.addresses)
        worker = self._followed_worker()
        on_refusal = _as_refused_worker if worker and worker["api_key"] == self._key() else None
        client._options = replace(client._options, on_outage=on_outage, on_refusal=on_refusal)
        return give_keys(client, self.encryption)

    def new_ids(self, count: int) -> list[bytes]:
        """Return new task ids as bytes."""
        if count == 1:
            return [self._new_id()]
        if count and self._new_id is ids.new_id:
            return ids.new_ids(count, self.clock.now_ms(), os.urandom)
        return [self._new_id() for _ in range(count)]

    def submit_specs(self, specs: list[TaskSpec], *, is_start: bool = False) -> list[str]:
        """Submit validated tasks and return the broker's ids for them. Every send of a task ends here.

        is_start: the caller only needs the holder of the unique key, to signal it.
        """
        existing: list[Existing] = []
        try:
            task_ids = self.client.submit_tasks(specs, call_timeout=self.send_timeout_s, duplicates=existing)
        except BrokerUnavailable as error:
            self._explain_address(error)
            raise
        if existing:
            self._check_holders(specs, existing, is_start)
        return task_ids

    async def asubmit_specs(self, specs: list[TaskSpec], *, is_start: bool = False) -> list[str]:
        """`submit_specs` for async code."""
        existing: list[Existing] = []
        try:
            task_ids = await self.async_client.submit_tasks(
                specs, call_timeout=self.send_timeout_s, duplicates=existing
            )
        except BrokerUnavailable as error:
            self._explain_address(error)
            raise
        if existing:
            self._check_holders(specs, existing, is_start)
        return task_ids

    def submit_workflow(self, root: Node) -> str:
        """Submit a workflow's tree and return its id. `send` on a chain or group ends here."""
        try:
            return self.client.submit_workflow(root, call_timeout=self.send_timeout_s)
        except BrokerUnavailable as error:
            self._explain_address(error)
            raise

    async def asubmit_workflow(self, root: Node) -> str:
        """`submit_workflow` for async code."""
        try:
            return await self.async_client.submit_workflow(root, call_timeout=self.send_timeout_s)
        except BrokerUnavailable as error:
            self._explain_address(error)
            raise

    def close(self) -> None:
        """Close the blocking client. The App reconnects if it is used again."""
        with self._client_lock:
            client, self._client = self._client, None
            self._is_connected = self._async_client is not None
        if client is not None:
            client.close()

    async def aclose(self) -> None:
        """Close the async client's connections on the running event loop."""
        with self._client_lock:
            client, self._async_client = self._async_client, None
            self._is_connected = self._client is not None
        if client is not None:
            await client.close()

    def follow_worker(self, dialing: ConnectionSettings, *, is_overridden: bool) -> None:
        """Connect as the worker does. Called by `tq-worker` on the App that it serves.

        Other Apps in the process follow if they have no address, or the namespace that the worker replaces.
        is_overridden: the worker was given an address.
        """
        own, worker = _location(self._addresses()), _location(dialing["addresses"])
        # Without namespaces, an App that has an address keeps it.
        is_moved = own != worker and bool(own.namespace or worker.namespace)
        AppConnection._replaced = _Replaced(own, self._key()) if is_moved else None
        AppConnection._worker_settings = dialing
        self._broker_addr = self._api_key = self._tls = None
        self._is_served = True
        self._is_overridden = is_overridden
        for each in {self, *_CONNECTED}:
            if each._followed_worker() is not None:
                with each._client_lock:
                    # Not closed: the application may have kept a reference at import.
                    each._client = each._async_client = None
                    each._is_connected = False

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
        return self._broker_addr or address_of_environment(os.environ)

    def _key(self) -> str | None:
        if (worker := self._followed_worker()) is None:
            return self._own_key()
        replaced = AppConnection._replaced
        is_replaced = self._broker_addr and replaced is not None and self._api_key == replaced.api_key
        return worker["api_key"] if is_replaced else self._api_key or worker["api_key"]

    def _own_key(self) -> str | None:
        return self._api_key or key_of_environment(os.environ)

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
        """Warn if this App still sends to the namespace that the worker has replaced.

        Other addresses may be another cluster, or the same one by other names.
        """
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
        error.args = (
            error.text + cure_for(error, self._broker_addr, _location(self._addresses()).addresses),
        )

    def mark_has_tasks(self) -> None:
        self._owner_with_tasks = self.owner
        _WITH_TASKS[self] = None


def _as_refused_worker(error: AuthenticationFailed) -> TqError:
    warn_once(f"the broker refuses the worker's key, so tasks that need it wait and run again: {error.text}")
    return WorkerKeyRefused(error.text)


def _warn_of_outage(broker_addr: object, addresses: Sequence[Address], error: TqError) -> None:
    cure = cure_for(error, broker_addr, addresses)
    logging.getLogger("tq.app").warning("still trying to connect: %s%s", error.text, cure)


def _checked_arguments(
    broker_addr: str | Sequence[str] | None,
    api_key: str | None,
    tls: ssl.SSLContext | bool | None,
    send_timeout: Duration | None,
) -> _Arguments:
    return _Arguments(
        mask_address(broker_addr) if isinstance(broker_addr, str) else broker_addr,
        optional_key(api_key),
        tls,
        None if send_timeout is None else duration_s(send_timeout, "send_timeout"),
    )


def _is_same_address(given: str | Sequence[str], present: str | Sequence[str] | None) -> bool:
    location = _location(given)
    return given == present or bool(present and location.addresses and location == _location(present))


def _location(addresses: str | Sequence[str]) -> Location:
    """Parse addresses. Invalid ones give an empty location, and the client explains the error."""
    return _parse_location(addresses if isinstance(addresses, str) else ",".join(addresses))


@lru_cache(LOCATIONS_REMEMBERED_MAX)
def _parse_location(addresses: str) -> Location:
    try:
        return parse_location(addresses)
    except BadRequest:
        return Location(())


def connection_of(sender: AppLike | AppConnection) -> AppConnection:
    return sender if isinstance(sender, AppConnection) else sender._connection


def apps_with_tasks() -> list[AppLike]:
    """Return the Apps that have tasks, oldest first."""
    return [owner for each in list(_WITH_TASKS) if (owner := each.owner) is not None]


def newest_with_tasks() -> AppConnection | None:
    """Return the connection of the newest App that has tasks."""
    return next(reversed(list(_WITH_TASKS)), None)
