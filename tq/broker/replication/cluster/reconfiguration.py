"""Adds, promotes, demotes and removes members, on the leader.

A node joins as an observer and is promoted once it has caught up. A node with a replaced disk has lost its
votes and log, so it is demoted and goes through the same steps (ID1). Pending promotions are part of the
configuration, so the next leader continues them.
"""

import asyncio
from asyncio import AbstractEventLoop, Task, TimerHandle
from collections.abc import Awaitable, Callable, Container, Mapping
from functools import partial

from tq.broker.replication.cluster.raft_log import RaftLog
from tq.broker.replication.raft.membership import NODES_MAX, Configuration, MemberSpec
from tq.config.values import ADDRESS, NODE_ID, InvalidSetting
from tq.errors import BadRequest, BrokerUnavailable, NotLeader, TqError
from tq.telemetry.logs import get_logger

_log = get_logger("raft")

WILDCARD_HOSTS = ("0.0.0.0", "[::]")
POLL_SECONDS = 0.25
"""The interval for checking for caught-up observers and replaced disks."""
CHANGE_SECONDS = 10.0
"""How long a change may wait for the previous one and for a quorum."""
RETRY_SECONDS = 0.1
STALL_SECONDS = 30.0
"""How long a connected, lagging node may make no progress before that is logged."""
CATCHING_UP_MS = 500
"""The retry delay suggested when a transfer's target is still catching up."""
SETTLED_SECONDS = 60.0
"""How long a node must be connected before DNS caches are assumed to know its IP address."""


class Reconfigurator:
    """Changes the cluster's members and its leader. Its methods raise NotLeader on a follower."""

    def __init__(
        self,
        node_id: str,
        log: RaftLog,
        loop: AbstractEventLoop,
        *,
        is_connected: Callable[[str], bool],
        disk_of: Callable[[str], str],
        missing_at: Callable[[str, str], Awaitable[str]],
        unfit: Container[str] = (),
    ) -> None:
        """Prepare to change the members.

        is_connected: whether a node is connected with its recognised disk. disk_of: that disk's id, or empty
        if unknown. missing_at(node, address): why the node cannot be reached there, or empty if it can.
        unfit: the nodes that should not lead.
        """
        self._node_id = node_id
        self._log = log
        self._loop = loop
        self._is_connected = is_connected
        self._disk_of = disk_of
        self._missing_at = missing_at
        self._unfit = unfit
        self._replaced_disks: dict[str, str] = {}
        self._held: dict[str, tuple[int, float]] = {}
        """Each node's match index and when that last changed, to notice one that is stuck."""
        self._changes = asyncio.Lock()
        self._timer: TimerHandle | None = None
        self._task: Task[None] | None = None

    def start(self) -> None:
        self._timer = self._loop.call_later(POLL_SECONDS, self._check)

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if self._task is not None:
            self._task.cancel()

    def on_disk_replaced(self, node: str, disk: str) -> None:
        """Mark an authenticated node for demotion: it lost its log and must catch up before it votes."""
        self._replaced_disks[node] = disk

    # ------------------------------------------------------------ operator requests

    async def add_node(self, node: str, address: str, *, votes: bool) -> None:
        """Add a node; see `AddNode`.

        Returns when the change commits, which may be before the node has caught up.

        Raises BadRequest, NotLeader, BrokerUnavailable or OutcomeUnknown.
        """
        _validate_member(node, address)
        await self._check_move(node, address)

        def add(known: dict[str, MemberSpec]) -> None:
            if any(each.address == address for name, each in known.items() if name != node):
                raise BadRequest(f"the address {address} is already used by another node")
            before = known.get(node)
            if before is None and len(known) >= NODES_MAX:
                raise BadRequest(f"a cluster has at most {NODES_MAX} nodes")
            if before is None:
                known[node] = MemberSpec(address, votes=False, is_joining=votes)
            else:
                keeps_voting = before.votes and votes
                known[node] = before._replace(
                    address=address, votes=keeps_voting, is_joining=votes and not keeps_voting
                )

        await self._change(add)
        _log.info("node_added", f"{node} at {address} was added to the cluster", peer=node, votes=votes)

    async def _check_move(self, node: str, address: str) -> None:
        """Verify a changed address. Two wrong ones would leave three nodes unable to elect a leader."""
        known = self._log.configuration.address(node)
        if not self._log.is_leader or known in ("", address):
            return
        reason = await self._missing_at(node, address)
        if reason:
            raise BadRequest(
                f"{node} was not found at {address}: {reason}."
                f" Start it there first; its address remains {known}"
            )

    async def remove_node(self, node: str) -> None:
        """Remove a node; see `RemoveNode`.

        Asked to remove itself, the leader transfers leadership and raises NotLeader.
        """
        if node not in self._log.configuration.nodes:
            raise BadRequest(f"{node!r} is not a cluster member")
        if self._log.configuration.voters == (node,):
            raise BadRequest(f"{node} is the last voter and cannot be removed; stop it instead")
        if node == self._node_id:
            await self.transfer()
            raise self._log.not_leader()
        await self._change(lambda known: known.pop(node, None))
        _log.info("node_removed", f"{node} was removed from the cluster", peer=node)

    async def transfer(
        self, target: str = "", *, connected_seconds: Callable[[str], float] = lambda node: 0.0
    ) -> None:
        """Transfer leadership to a voter, by default the most up-to-date. Raises TqError on failure.

        connected_seconds: if given, the longest connected of the fit and caught-up voters is preferred.
        """
        if not self._log.is_leader:
            raise self._log.not_leader()
        if target == self._node_id:
            return
        match = self._log.status.match
        voters = self._log.configuration.voters_except(self._node_id)
        others = list(filter(self._is_reachable, voters))
        if not voters:
            raise BadRequest(f"{self._node_id} is the only voter, so no other node can lead")
        if not others:
            raise BrokerUnavailable("no other voting node is connected and responding")
        if target in voters:
            self._check_successor(target)

        def rank(node: str) -> tuple[bool, bool, float, int]:
            is_fit = node not in self._unfit
            has_caught_up = self._log.has_caught_up(node)
            age_s = min(connected_seconds(node), SETTLED_SECONDS) if is_fit and has_caught_up else 0.0
            return is_fit, has_caught_up, age_s, match.get(node, 0)

        await self._log.transfer(target or max(others, key=rank))

    def _is_reachable(self, node: str) -> bool:
        """Whether a node is connected and replies.

        A connection is not enough, because a hung process keeps it open.
        """
        return self._is_connected(node) and self._log.is_responsive(node)

    def _check_successor(self, node: str) -> None:
        """Reject a target that cannot take over, since writes pause during a transfer."""
        if not self._is_connected(node):
            raise BadRequest(f"{node} is not connected to the leader, {self._node_id}, and cannot take over")
        if not self._log.is_responsive(node):
            raise BadRequest(f"{node} is not responding to the leader, {self._node_id}, and cannot take over")
        if not self._log.has_caught_up(node):
            behind = self._log.last_index - self._log.status.match.get(node, 0)
            text = f"{node} is {behind} entries behind: it can lead once it has caught up"
            raise BrokerUnavailable(text, retry_after_ms=CATCHING_UP_MS)

    # ------------------------------------------------------------ automatic changes

    def _check(self) -> None:
        self._timer = self._loop.call_later(POLL_SECONDS, self._check)
        if not self._log.is_leader:
            self._replaced_disks.clear()
            self._held.clear()
            return
        self._warn_about_stuck_peers()
        if self._task is None or self._task.done():
            edit = self._readmission() or self._promotion() or self._disk_recording()
            if edit is not None or not self._log.knows_members:
                self._task = self._loop.create_task(self._try(edit or _no_change))

    def _warn_about_stuck_peers(self) -> None:
        """Warn about stuck followers. One restored from an old copy gets no more entries (ID3)."""
        status, now = self._log.status, self._loop.time()
        for node in self._log.configuration.nodes_except(self._node_id):
            held = status.match.get(node, 0)
            before, since = self._held.get(node, (-1, now))
            if held != before or held >= status.last_index or not self._is_reachable(node):
                self._held[node] = (held, now)
            elif now - since >= STALL_SECONDS:
                self._held[node] = (held, now)
                _log.warning(
                    "peer_stands_still",
                    f"{node} is {status.last_index - held} entries behind and has made no progress for"
                    f" {now - since:.0f} s. Unless it is receiving a snapshot or its disk is hung or full,"
                    " it has lost acknowledged entries. If the other nodes are a healthy majority, stop it,"
                    " move its data directory aside and start it again",
                    peer=node,
                )

    def _readmission(self) -> Callable[[dict[str, MemberSpec]], object] | None:
        """Return the configuration change that demotes a member whose disk was replaced, if there is one."""
        replaced, self._replaced_disks = self._replaced_disks, {}
        for node, disk in replaced.items():
            if node in self._log.configuration.nodes and not self._is_connected(node):
                _log.warning(
                    "node_replaced",
                    f"{node} has a new data directory; it will resync as an observer before it votes",
                    peer=node,
                )
                return partial(_demote, node, disk)
        return None

    def _promotion(self) -> Callable[[dict[str, MemberSpec]], object] | None:
        for node in self._log.configuration.joining:
            if self._is_connected(node) and self._log.has_caught_up(node):
                _log.info("node_votes", f"{node} has caught up and is promoted to voter", peer=node)
                return partial(_promote, node)
        return None

    def _disk_recording(self) -> Callable[[dict[str, MemberSpec]], object] | None:
        """Return the configuration change that records newly seen disk ids, if there are any.

        A wiped node must learn them from the log, since the first peer it meets may have been wiped too.
        """
        configuration = self._log.configuration
        unnamed = [node for node in configuration.nodes if not configuration.disk(node)]
        disks = {node: disk for node in unnamed if (disk := self._disk_of(node))}
        return partial(_record_disks, disks) if disks else None

    async def _try(self, edit: Callable[[dict[str, MemberSpec]], object]) -> None:
        try:
            await self._change(edit)
        except TqError as error:
            _log.warning("membership_waits", f"retrying a membership change: {error.text}")

    async def _change(self, edit: Callable[[dict[str, MemberSpec]], object]) -> None:
        """Commit an edit to the configuration, after earlier ones. Raises TqError on failure."""
        deadline = self._loop.time() + CHANGE_SECONDS
        async with self._changes:
            while True:
                if not self._log.is_leader:
                    raise self._log.not_leader()
                known = self._log.configuration.specs()
                edit(known)
                wanted = Configuration.from_specs(known)
                if wanted == self._log.configuration and self._log.knows_members:
                    return
                try:
                    await self._log.change_members(wanted)
                except NotLeader:
                    raise
                except BrokerUnavailable:
                    if self._loop.time() >= deadline:
                        raise
                    await asyncio.sleep(RETRY_SECONDS)
                else:
                    return


def _no_change(known: dict[str, MemberSpec]) -> None:
    """Handle a change that is not needed.

    The first leader logs its initial configuration, after which files no longer decide membership.
    """


def _demote(node: str, disk: str, known: dict[str, MemberSpec]) -> None:
    before = known[node]
    known[node] = MemberSpec(
        before.address, votes=False, is_joining=before.votes or before.is_joining, disk=disk
    )


def _record_disks(disks: Mapping[str, str], known: dict[str, MemberSpec]) -> None:
    for node, disk in disks.items():
        if node in known and not known[node].disk:
            known[node] = known[node]._replace(disk=disk)


def _promote(node: str, known: dict[str, MemberSpec]) -> None:
    known[node] = known[node]._replace(votes=True, is_joining=False)


def _validate_member(node: str, address: str) -> None:
    """Validate an id and address by the configuration file's rules, since they will also appear there."""
    try:
        ADDRESS.read(address)
    except InvalidSetting as invalid:
        raise BadRequest(f"{invalid.text}: give host:port, as its peers reach it") from invalid
    host, _, port = address.rpartition(":")
    if int(port) == 0 or host in WILDCARD_HOSTS:
        raise BadRequest(f"{address!r} is not an address: give host:port, as its peers reach it")
    if node != address:  # with a plain list of peers, the address is the id
        try:
            NODE_ID.read(node)
        except InvalidSetting as invalid:
            raise BadRequest(f"the name {invalid.text}: {invalid.remedy}") from invalid
