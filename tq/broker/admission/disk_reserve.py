"""Rejects new tasks before the disk fills up, leaving space for settles, purges and restarts.

The leader decides. It rejects them if its own disk is below the reserve, or if the quorum depends on a voter
whose disk is. A full leader hands over if a majority has space, so one full node does not stop the cluster.
"""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Callable
from contextlib import suppress

from tq.broker.routing.cluster_view import ClusterView
from tq.broker.routing.peer_client import PeerClients
from tq.errors import BrokerUnavailable, TqError
from tq.messages import GetHealth, Health
from tq.telemetry.logs import get_logger

_log = get_logger("broker")

MIB = 1024 * 1024
DEFAULT_RESERVE_BYTES = 1024 * MIB
"""Capped at a third of the file system, so that small volumes remain usable."""
WARNING_FACTOR = 2
MEASURE_INTERVAL_MS = 20
"""How long a measurement is reused. Submits would otherwise cost a system call each."""
POLL_S = 1.0
TRANSFER_RETRY_S = 10.0
"""A leadership transfer pauses writes, so a failed one is not repeated at once."""
RETRY_MS = 5_000
REMEDY = "purge finished tasks, shorten retention or add disk space"


class DiskReserve:
    """Watches the file system of the data directory. Use it only from the event loop."""

    def __init__(
        self, path: str, reserve_bytes: int | None, now_ms: Callable[[], int], cluster: ClusterView | None
    ) -> None:
        """`reserve_bytes` is None for the default, or 0 to reject nothing. Raises OSError."""
        total_bytes, _, self._free_bytes = shutil.disk_usage(path)
        default = min(DEFAULT_RESERVE_BYTES, total_bytes // 3)
        self.reserve_bytes = default if reserve_bytes is None else reserve_bytes
        self._path = path
        self._now_ms = now_ms
        self._measured_ms = now_ms()
        self._cluster = cluster
        self._quorum_problem = ""

    @property
    def free_bytes(self) -> int:
        now_ms = self._now_ms()
        if now_ms - self._measured_ms >= MEASURE_INTERVAL_MS:
            self._measured_ms = now_ms
            with suppress(OSError):  # the next write reports a failed disk
                self._free_bytes = shutil.disk_usage(self._path).free
        return self._free_bytes

    @property
    def is_full(self) -> bool:
        return self.free_bytes < self.reserve_bytes

    def refuse_tasks(self) -> BrokerUnavailable | None:
        """Return a retryable error if there is no space for new tasks."""
        problem = self._local_problem() if self.is_full else self._quorum_problem
        if not problem or (self._cluster is not None and not self._cluster.is_leader):
            return None
        return BrokerUnavailable(f"new tasks are rejected: {problem}", retry_after_ms=RETRY_MS)

    def add_to_health(self, health: Health) -> Health:
        """Report low space. Readiness is unaffected, because workers and purges must still reach the node."""
        if rejection := self.refuse_tasks():
            health = health.degraded(rejection.text)
        elif self.free_bytes < WARNING_FACTOR * self.reserve_bytes:
            health = health._replace(problems=(*health.problems, self._local_problem()))
        return health._replace(is_disk_full=self.is_full)

    async def monitor(self) -> None:
        """Log changes and, on the leader, poll the other voters. Runs until cancelled."""
        cluster, was_full = self._cluster, False
        peers = None if cluster is None else PeerClients(cluster)
        try:
            while True:
                if self.is_full != was_full:
                    was_full = not was_full
                    if was_full:
                        _log.error("disk_reserve_reached", self._local_problem())
                    else:
                        _log.info("disk_reserve_restored", "free disk space is above the reserve again")
                if cluster is not None and peers is not None:
                    await self._check_quorum(cluster, peers)
                await asyncio.sleep(POLL_S)
        finally:
            if peers is not None:
                peers.close()

    async def _check_quorum(self, cluster: ClusterView, peers: PeerClients) -> None:
        states = await _poll_voters(cluster, peers) if cluster.is_leader else {}
        full = [node_id for node_id, is_full in states.items() if is_full]
        with_space = [node_id for node_id, is_full in states.items() if is_full is False]
        has_majority = 2 * (len(with_space) + (not self.is_full)) > len(states) + 1
        self._quorum_problem = ""
        if full and not has_majority:
            self._quorum_problem = f"disk space is below the reserve on {', '.join(full)}; {REMEDY}"
        elif with_space and has_majority and self.is_full:
            lags = {member.node_id: member.lag for member in cluster.view().members}
            try:
                await cluster.transfer(min(with_space, key=lambda node_id: lags.get(node_id, 0)))
            except TqError:
                await asyncio.sleep(TRANSFER_RETRY_S)

    def _local_problem(self) -> str:
        return (
            f"disk space is low ({self._free_bytes // MIB:,} MiB free, "
            f"persistence.disk_reserve_bytes is {self.reserve_bytes // MIB:,} MiB); {REMEDY}"
        )


async def _poll_voters(cluster: ClusterView, peers: PeerClients) -> dict[str, bool | None]:
    """Return whether each other voter's disk is full, or None if it is unreachable."""

    async def is_full(node_id: str) -> bool | None:
        try:
            health = await peers.call(node_id, GetHealth(), POLL_S)
        except TqError:
            return None
        return isinstance(health, Health) and health.is_disk_full

    members = cluster.view().members
    voters = [member.node_id for member in members if not member.is_self and member.role != "observer"]
    return dict(zip(voters, await asyncio.gather(*map(is_full, voters)), strict=True))
