"""Brings back a node that is behind and has no room to catch up, and names it in every node's health.

Such a node cannot apply the purge that would free its disk. So once the cluster's data would fit in place of
its own, it discards its own and resyncs, as a node with a lost disk does. That is safe for two reasons:

- It waits until a majority of the voters, without it, has committed an entry beyond the end of its log. They
  hold every earlier entry, so no acknowledgement of this node is needed any more.
- It returns with a new disk generation, so its forgotten votes cannot be cast again (ID1).
"""

import asyncio
import os
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path

from tq.broker.admission.disk_reserve import COPIES, MIB, SMALL_BYTES, DiskReserve, health_of
from tq.broker.replication.cluster.member import ClusterMember
from tq.broker.replication.cluster.snapshots import SPARE_BYTES
from tq.broker.routing.peer_client import PeerClients
from tq.broker.storage import ballast, rebuild
from tq.broker.storage.data_dir import STORE_NAME, read_marker
from tq.clock import Clock
from tq.errors import TqError
from tq.host import allocated_bytes
from tq.messages import Cluster, GetCluster, Health, Member
from tq.telemetry.logs import get_logger

_log = get_logger("broker")

POLL_S = 2.0
STATUS_S = 5.0
"""The timeout of a status request, which is longer than the leader waits for the other nodes."""
SMALL_FLOOR_DIVISOR = 4
EMPTY_NODE_BYTES = 32 * MIB
"""What the databases of an empty node preallocate."""
OFFER_INTERVAL_MS = 10_000
"""The least time between requests for a snapshot. Each makes the leader read its whole store."""
DISCARD_INTERVAL_MS = 600_000
"""How long a node that fills up again while it resyncs waits before it starts over."""


class Rejoiner:
    """Makes room on a node that is behind and too full to catch up.

    Use it only from the event loop. `restart` re-executes the process and does not return.
    """

    def __init__(
        self,
        directory: Path,
        member: ClusterMember,
        disk: DiskReserve,
        clock: Clock,
        restart: Callable[[], None],
    ) -> None:
        self._directory = directory
        self._member = member
        self._disk = disk
        self._clock = clock
        self._restart = restart
        self._ballast_bytes = ballast.file_bytes(disk.reserve_bytes)
        self._healths: dict[str, Health] = {}
        """Each peer's latest report."""
        self._silent: set[str] = set()
        self._store_bytes = -1
        self._sizes = ""
        self._offer_due_ms = 0

    def has_room_for(self, size: int) -> bool:
        """Whether the disk has room for entries of this size.

        Small entries may use more, so that nodes with equal disks all apply a purge.
        """
        floor_bytes = self._ballast_bytes // (SMALL_FLOOR_DIVISOR if size <= SMALL_BYTES else 1)
        return not floor_bytes or self._disk.free_bytes - COPIES * size >= floor_bytes

    def add_to_health(self, health: Health) -> Health:
        """Report other nodes' full disks.

        Another node's full disk counts as a missing node: it degrades the report, which still passes.
        """
        for node, report in self._healths.items():
            if report.lacks_disk_space and node not in self._silent:
                health = health.degraded(_problem(node))._replace(is_only_missing_nodes=health.passes)
            elif node in self._silent and (report.is_disk_full or report.lacks_disk_space):
                text = (
                    f"the disk of node {node} was nearly full when it last responded; start it if it exited"
                )
                health = health._replace(problems=(*health.problems, text))
        if self._member.lacks_disk_space:
            health = health.degraded(self._own_problem())._replace(lacks_disk_space=True)
        return health._replace(store_bytes=self._store_bytes)

    def _own_problem(self) -> str:
        return _problem(self._member.node_id, self._sizes)

    async def run(self) -> None:
        """Watch the disks of the nodes, and let this one rejoin when it can, until cancelled."""
        peers, is_logged = PeerClients(self._member), False
        try:
            while True:
                await asyncio.sleep(POLL_S)
                await self._poll(peers)
                if not self._member.lacks_disk_space:
                    is_logged, self._sizes = False, ""
                    continue
                with suppress(TqError, OSError):  # the next round tries again
                    await self._make_room(peers)
                if not is_logged:
                    is_logged = True
                    _log.error("disk_too_full", self._own_problem())
        finally:
            peers.close()

    async def _poll(self, peers: PeerClients) -> None:
        nodes = self._member.peers
        replies = await asyncio.gather(*(health_of(peers, node) for node in nodes))
        reports = dict(zip(nodes, replies, strict=True))
        self._silent = {node for node in nodes if reports[node] is None}
        self._healths = {node: last for node in nodes if (last := reports[node] or self._healths.get(node))}
        if self._member.is_leader and any(each.lacks_disk_space for each in replies if each):
            self._store_bytes = await asyncio.to_thread(_size_of, self._directory / STORE_NAME)
        else:
            self._store_bytes = -1

    async def _make_room(self, peers: PeerClients) -> None:
        member = self._member
        leader, refused = self._healths.get(member.leader), member.snapshots.refused
        data_bytes = -1 if leader is None else leader.store_bytes
        if data_bytes < 0 and refused is not None:
            data_bytes = refused.size
        if data_bytes < 0:
            return
        if refused is not None:
            fits = data_bytes + SPARE_BYTES <= self._disk.free_bytes
            if fits or 2 * data_bytes < refused.size:
                self._ask_for_new_snapshot()
            if fits:
                return
        # A node that the log can still bring up to date does not resync merely to gain its ballast.
        names = (*rebuild.REPLICA_NAMES, *(ballast.NAMES if refused else ()))
        room_bytes = await asyncio.to_thread(_space_of, self._directory, names) + self._disk.free_bytes
        needed_bytes = data_bytes + max(SPARE_BYTES, 2 * self._ballast_bytes) + EMPTY_NODE_BYTES
        self._sizes = f" (a resync needs {needed_bytes // MIB:,} MiB, and has {room_bytes // MIB:,} MiB)"
        if needed_bytes > room_bytes or not member.log.last_index or self._has_just_resynced():
            return
        cluster = await peers.call(member.leader, GetCluster(), STATUS_S)
        assert isinstance(cluster, Cluster)
        # Nothing is awaited from here on, so the log cannot grow between the check and the restart.
        if member.lacks_disk_space and is_redundant(member.node_id, member.log.last_index, cluster.members):
            rebuild.request_discard(self._directory)
            _log.warning(
                "data_discarded",
                "this node's data is out of date and leaves no room to catch up. A majority has all of it, so"
                " the node discards it, restarts as an observer and resyncs",
            )
            self._restart()

    def _ask_for_new_snapshot(self) -> None:
        """Ask the leader for a new snapshot.

        The leader still offers the one from before its store shrank, and keeps its files for it.
        """
        now_ms = self._clock.monotonic_ms()
        if now_ms >= self._offer_due_ms:
            self._offer_due_ms = now_ms + OFFER_INTERVAL_MS
            self._member.snapshots.end_backoff()

    def _has_just_resynced(self) -> bool:
        marker = read_marker(self._directory)
        if marker is None or marker.disk_generation == 1:
            return False
        return 0 <= self._clock.now_ms() - marker.created_ms < DISCARD_INTERVAL_MS


def is_redundant(node_id: str, last_index: int, members: Sequence[Member]) -> bool:
    """Whether a majority of the voters, without this node, is up and has committed beyond its log."""
    voters = [each for each in members if each.role != "observer"]
    ahead = [
        each
        for each in voters
        if each.node_id != node_id and each.role in ("leader", "follower") and each.commit_index > last_index
    ]
    return 2 * len(ahead) > len(voters)


def _problem(node_id: str, sizes: str = "") -> str:
    return (
        f"node {node_id} cannot catch up, because its disk is too full{sizes}; add disk space there, or purge"
        " finished tasks: it resyncs by itself once the cluster's data fits"
    )


def _size_of(directory: Path) -> int:
    """Return the total size of a store's table files, which is about that of a snapshot."""
    return sum(status.st_size for status in _statuses(directory.glob("*.sst")))


def _space_of(directory: Path, names: Iterable[str]) -> int:
    """Return the space that deleting these would free. A file that a backup links to frees none."""
    roots = [directory / name for name in names]
    statuses = _statuses(path for root in roots for path in (root, *root.rglob("*")))
    return sum(allocated_bytes(status) for status in statuses if status.st_nlink == 1)


def _statuses(paths: Iterable[Path]) -> list[os.stat_result]:
    found = []
    for path in paths:
        with suppress(OSError):  # a compaction may have deleted it
            found.append(path.stat())
    return found
