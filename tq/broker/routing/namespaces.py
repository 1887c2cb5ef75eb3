"""Finds a namespace by name, and builds the layers that take its requests to the leader.

The layers of a named namespace are built on first use. It has its own tunnels to other nodes, because a
connection carries requests for one namespace.
"""

import asyncio
from asyncio import Task
from collections.abc import Callable
from typing import NamedTuple

from tq.broker.backend import Backend, NullPeer
from tq.broker.engine.backend import NativeBackend
from tq.broker.engine.namespace_backend import NamespaceBackend
from tq.broker.events import EventBus
from tq.broker.machine.namespaces import not_found
from tq.broker.metrics.samples import BackendSamples
from tq.broker.routing.cluster_admin import ClusterAdmin
from tq.broker.routing.cluster_view import ClusterView
from tq.broker.routing.connections import NamespaceConnections
from tq.broker.routing.forwarding import ForwardingBackend
from tq.broker.routing.leader_check import LeaderCheck
from tq.broker.routing.peer_client import PeerClients
from tq.broker.routing.stats_relay import StatsRelay
from tq.errors import BrokerUnavailable, TqError
from tq.messages import ListNamespaces, Namespaces, Reply
from tq.model.namespaces import ANY_NAMESPACE, DEFAULT_NAMESPACE

CATCH_UP_POLL_SECONDS, CATCH_UP_POLLS_MAX = 0.02, 100
"""How long apart, and how often, a follower checks for a namespace that so far only the leader has."""


class Routes(NamedTuple):
    """The backends of one namespace: `backend` redirects callers to the leader, and `forwarding` forwards."""

    name: str
    backend: Backend
    forwarding: Backend
    event_bus: EventBus
    connections: NamespaceConnections


class ClusterRouting(NamedTuple):
    """What a node needs to forward requests to its leader.

    timeout_s: how long a forwarded request waits for a leader. now_ms: the wall clock.
    """

    cluster: ClusterView
    timeout_s: float
    now_ms: Callable[[], int]


type FindCallback = Callable[[Routes | TqError], None]


class NamespaceRouter:
    """Finds the backend of a namespace by its name.

    on_deleted: functions to call with the name of a namespace that has been deleted.
    peers: on a cluster node, the tunnels of `default`, which requests about the cluster use too.
    """

    def __init__(self, native: NativeBackend, routing: ClusterRouting | None = None) -> None:
        self._native = native
        self._routing = routing
        self._loop = asyncio.get_running_loop()
        self._routes: dict[str, Routes] = {}
        self._layers: dict[str, tuple[ForwardingBackend, StatsRelay]] = {}
        self._stopping: set[Task[None]] = set()
        self._is_stopped = False
        self.on_deleted: list[Callable[[str], None]] = []
        self.peers = None if routing is None else PeerClients(routing.cluster)
        self.default = self._build(native.default, native)
        native.on_deleted.append(self._remove)

    def find(self, name: str, done: FindCallback) -> None:
        """Call `done` once; inline if this node has the namespace.

        Otherwise the leader is asked, because "not found" is final and this node may only be behind.
        """

        def on_listed(reply: Reply | TqError) -> None:
            if isinstance(reply, TqError):
                done(reply)
            elif isinstance(reply, Namespaces) and any(each.name == name for each in reply.namespaces):
                self._await_locally(name, done, CATCH_UP_POLLS_MAX)
            else:
                done(not_found(name))

        if name in self._native.namespaces:
            self._await_locally(name, done, 0)
        else:
            self.default.forwarding.handle(NullPeer(), ListNamespaces(), on_listed)

    def _await_locally(self, name: str, done: FindCallback, polls: int) -> None:
        backend = self._native.namespaces.get(name)
        if self._is_stopped:
            done(BrokerUnavailable("the broker is stopping; try another node"))
        elif backend is not None:
            done(self._routes.get(name) or self._build(backend, backend))
        elif polls:
            self._loop.call_later(CATCH_UP_POLL_SECONDS, self._await_locally, name, done, polls - 1)
        else:
            done(BrokerUnavailable(f"this node has not caught up with the namespace {name!r}; try another"))

    def measures(self, reach: str) -> dict[str, BackendSamples]:
        """Collect the metrics of one namespace, if it exists, or of all for ANY_NAMESPACE."""
        return {
            name: engine.measures()._replace(
                connections=self._routes[name].connections.count if name in self._routes else 0
            )
            for name, engine in self._native.namespaces.items()
            if reach in (name, ANY_NAMESPACE)
        }

    def count_waiting_tasks(self) -> int:
        return sum(engine.waiting_tasks for engine in self._native.namespaces.values())

    def leader_changed(self, leader: str) -> None:
        for forwarding, _ in self._layers.values():
            forwarding.leader_changed(leader)

    async def stop(self) -> None:
        """Stop every layer, and last the native backend. Idempotent."""
        self._is_stopped = True
        for name in [each for each in self._routes if each != DEFAULT_NAMESPACE]:
            self._stop_layers(name)
        await asyncio.gather(*self._stopping)
        self._stop_layers(DEFAULT_NAMESPACE)
        await asyncio.gather(*self._stopping)

    def _build(self, engine: NamespaceBackend, own: Backend) -> Routes:
        """Build a namespace's routes. own: what to send requests to on the leader."""
        name, backend, forwarding = engine.namespace.name, own, own
        if self._routing is not None and self.peers is not None:
            cluster, timeout_s, now_ms = self._routing
            tunnels = self.peers if name == DEFAULT_NAMESPACE else PeerClients(cluster, name)
            backend = LeaderCheck(own, cluster, ClusterAdmin(cluster, self.peers))
            forwarding = ForwardingBackend(backend, cluster, tunnels, self._loop, timeout_s=timeout_s)
            relay = StatsRelay(engine.event_bus, cluster, tunnels, self._loop, now_ms=now_ms)
            self._layers[name] = forwarding, relay
        connections = NamespaceConnections(
            name, lambda: engine.namespace.settings.max_connections, lambda: len(self._native.namespaces) > 1
        )
        routes = self._routes[name] = Routes(name, backend, forwarding, engine.event_bus, connections)
        return routes

    def _remove(self, engine: NamespaceBackend) -> None:
        name = engine.namespace.name
        for listener in self.on_deleted:
            listener(name)
        self._stop_layers(name)

    def _stop_layers(self, name: str) -> None:
        if name in self._layers:
            self._layers.pop(name)[1].stop()
        if name in self._routes:
            task = self._loop.create_task(self._routes.pop(name).forwarding.stop())
            self._stopping.add(task)
            task.add_done_callback(self._stopping.discard)
