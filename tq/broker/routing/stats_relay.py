"""Relays statistics and worker events from the leader to a follower's subscribers.

The leader is polled once a second while there are subscribers. Task events come from the local log.
"""

from asyncio import AbstractEventLoop, TimerHandle
from collections.abc import Callable, Iterator

from tq.broker.events import EventBus, Fields
from tq.broker.routing.cluster_view import ClusterView
from tq.broker.routing.peer_client import PeerClients
from tq.errors import TqError
from tq.json_views import Document
from tq.json_views.stats import STATS, latest_minute
from tq.messages import GetSeries, GetStats, ListWorkers, Reply, Series, Stats, Workers, WorkerView
from tq.model.ids import to_text

RELAY_SECONDS = 1.0


class StatsRelay:
    def __init__(
        self,
        event_bus: EventBus,
        cluster: ClusterView,
        clients: PeerClients,
        loop: AbstractEventLoop,
        *,
        now_ms: Callable[[], int],
    ) -> None:
        """Start polling, until `stop`."""
        self._event_bus = event_bus
        self._cluster = cluster
        self._clients = clients
        self._loop = loop
        self._now_ms = now_ms
        self._workers: dict[bytes, WorkerView] | None = None
        self._latest: Document = {}
        self._timer: TimerHandle = loop.call_later(RELAY_SECONDS, self._on_timer)

    def stop(self) -> None:
        self._timer.cancel()

    def _on_timer(self) -> None:
        self._timer = self._loop.call_later(RELAY_SECONDS, self._on_timer)
        leader = self._cluster.leader
        if not self._event_bus.is_followed or not leader or leader == self._cluster.node_id:
            self._workers = None
            return
        self._clients.request(leader, GetSeries(), self._on_reply)
        self._clients.request(leader, GetStats(), self._on_reply)
        self._clients.request(leader, ListWorkers(), self._on_reply)

    def _on_reply(self, reply: Reply | TqError) -> None:
        if isinstance(reply, Series):
            self._latest = latest_minute(reply)
        elif isinstance(reply, Stats):
            self._event_bus.publish(self._now_ms(), "stats", ({**STATS.encode(reply), **self._latest},))
        elif isinstance(reply, Workers):
            before, self._workers = self._workers, {each.session_id: each for each in reply.workers}
            if before is not None:
                self._event_bus.publish(self._now_ms(), "worker_update", _changes(before, self._workers))


def _changes(before: dict[bytes, WorkerView], now: dict[bytes, WorkerView]) -> Iterator[Fields]:
    for session_id, worker in now.items():
        known = before.get(session_id)
        if known is None:
            yield _fields(worker, "registered")
        elif (known.status, known.capacity) != (worker.status, worker.capacity):
            yield _fields(worker, "capacity" if worker.status == "active" else worker.status)
    for session_id, worker in before.items():
        if session_id not in now:
            yield _fields(worker._replace(status="disconnected"), "gone")


def _fields(worker: WorkerView, change: str) -> Fields:
    """Build a worker_update in the same format as `EventPublisher`."""
    return {
        "worker_id": worker.worker_id,
        "session_id": to_text(worker.session_id),
        "change": change,
        "status": worker.status,
        "capacity": worker.capacity,
        "host": worker.host,
        "pid": worker.pid,
    }
