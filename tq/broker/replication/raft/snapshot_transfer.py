"""Resumable snapshot transfer, with one chunk in flight per peer.

The sender asks for the receiver's offset with an empty chunk, so a transfer survives disconnects and
restarts. The receiver verifies the whole snapshot first, and freezes its log and state while installing. The
library learns of it only afterwards (M8).
"""

from collections.abc import Callable, Collection

from tq.broker.replication.journal.records import EntryId
from tq.broker.replication.raft.interfaces import Monotonic, RaftJournal, SnapshotInfo, Snapshots
from tq.broker.replication.raft.messages import CHUNK_BYTES_MAX, Message, SnapshotAck, SnapshotChunk
from tq.broker.replication.raft.outbox import Outbox

UNKNOWN = -1
KEPT_SECONDS = 1_800.0
"""How long the log is retained for a receiver that makes no progress, as while it installs and restarts."""


class _Transfer:
    """A transfer to one peer.

    info: the snapshot, or None until one is recent enough for the log to continue from.
    kept: the log after this index is retained for the peer.
    until: when that retention ends, unless the transfer progresses.
    offset: the bytes that the receiver has confirmed, or UNKNOWN.
    """

    __slots__ = ("info", "kept", "offset", "until")

    def __init__(self, kept: int, until: float) -> None:
        self.info: SnapshotInfo | None = None
        self.kept = kept
        self.until = until
        self.offset = UNKNOWN


class SnapshotSender:
    """Sends snapshots, and retains the log that their receivers will need minutes later."""

    def __init__(
        self,
        journal: RaftJournal,
        snapshots: Snapshots,
        send: Callable[[str, Message], None],
        clock: Monotonic,
    ) -> None:
        self._journal = journal
        self._snapshots = snapshots
        self._send = send
        self._clock = clock
        self._transfers: dict[str, _Transfer] = {}

    def reconnected(self, peer: str) -> None:
        """Ask for the offset again, since a chunk may have been lost."""
        transfer = self._transfers.get(peer)
        if transfer is not None:
            transfer.offset = UNKNOWN

    def forget(self) -> None:
        """Drop all transfers on stepping down."""
        self._transfers.clear()

    def end_if_caught_up(self, peer: str, lagging_peers: Callable[[], Collection[str]]) -> None:
        """End a transfer if the peer has caught up.

        Call when the peer has advanced. By the next trim it may be down, and look as if it never had.
        """
        if peer in self._transfers and peer not in lagging_peers():
            del self._transfers[peer]

    def lowest_index(self, behind: Collection[str]) -> int | None:
        """Return the highest index that may be trimmed, or None if there are no transfers.

        Drops transfers that have timed out or whose peer is not in `behind`, the lagging peers.
        """
        now = self._clock()
        for peer, transfer in list(self._transfers.items()):
            if peer not in behind or transfer.until < now:
                del self._transfers[peer]
        return min((transfer.kept for transfer in self._transfers.values()), default=None)

    def send(self, peer: str, term: int, seq: int) -> bool:
        """Send the next chunk. Return False if the peer has them all or no snapshot is ready."""
        transfer = self._transfers.get(peer)
        if transfer is None:
            until = self._clock() + KEPT_SECONDS
            transfer = self._transfers[peer] = _Transfer(self._journal.base.index, until)
        info = transfer.info
        if info is None:
            info = self._choose(transfer)
        if info is None:
            self._snapshots.make()
            return False
        data = b""
        if transfer.offset != UNKNOWN:
            if transfer.offset >= info.size:
                return False
            data = self._snapshots.read(info, transfer.offset, CHUNK_BYTES_MAX)
            if not data:
                # It was replaced by a newer one meanwhile; the next call begins with that.
                transfer.info = None
                return False
        entry_id = info.entry_id
        self._send(
            peer,
            SnapshotChunk(
                term,
                seq,
                entry_id.index,
                entry_id.term,
                entry_id.crc,
                info.size,
                info.digest,
                info.members,
                max(transfer.offset, 0),
                data,
            ),
        )
        return True

    def _choose(self, transfer: _Transfer) -> SnapshotInfo | None:
        """Select the newest snapshot, if the log still continues from it."""
        newest = self._snapshots.newest()
        if newest is None or newest.entry_id.index < self._journal.base.index:
            return None
        transfer.info, transfer.kept, transfer.offset = newest, newest.entry_id.index, UNKNOWN
        return newest

    def on_ack(self, peer: str, ack: SnapshotAck) -> None:
        transfer = self._transfers.get(peer)
        if transfer is None or transfer.info is None or transfer.info.entry_id.index != ack.last_index:
            return
        size = transfer.info.size
        if transfer.offset >= size and ack.offset == 0:
            # The receiver rejected it, for its digest or for lack of space. Our copy may be corrupt, so make
            # another, unless that would restart another peer's transfer.
            refused, transfer.info = transfer.info, None
            if all(other.info != refused for other in self._transfers.values()):
                self._snapshots.make()
            return
        offset = min(ack.offset, size)
        if offset > transfer.offset:
            transfer.until = self._clock() + KEPT_SECONDS
        transfer.offset = offset


class SnapshotReceiver:
    def __init__(
        self,
        snapshots: Snapshots,
        outbox: Outbox,
        *,
        term: Callable[[], int],
        on_whole: Callable[[str, SnapshotInfo, bool], None],
    ) -> None:
        """Prepare to receive. on_whole(peer, info, is_installed): called when a complete snapshot is
        installed or rejected.
        """
        self._snapshots = snapshots
        self._outbox = outbox
        self._term = term
        self._on_whole = on_whole
        self._info: SnapshotInfo | None = None
        self._offset = 0
        self._seq = 0
        self.is_installing = False

    def on_chunk(self, peer: str, chunk: SnapshotChunk) -> None:
        """Store a chunk of a snapshot that is ahead of the local commit index."""
        info = SnapshotInfo(
            EntryId(chunk.last_index, chunk.last_term, chunk.crc), chunk.size, chunk.digest, chunk.members
        )
        self._seq = chunk.seq
        if not self.is_installing:
            if info != self._info:
                self._info = info
                self._offset = self._snapshots.begin(info)
            if chunk.data and chunk.offset == self._offset and len(chunk.data) <= info.size - self._offset:
                self._snapshots.write(info, self._offset, chunk.data)
                self._offset += len(chunk.data)
        is_same = info == self._info
        self._acknowledge(peer, info, self._offset if is_same else 0)
        if is_same and self._offset == info.size and not self.is_installing:
            self.is_installing = True
            self._snapshots.install(info, lambda is_installed: self._on_whole(peer, info, is_installed))

    def ended(self, peer: str, info: SnapshotInfo, is_installed: bool) -> None:
        """Reset after an installation, and tell the sender if it failed."""
        self.is_installing = False
        self._info = None
        self._offset = 0
        if not is_installed:
            self._acknowledge(peer, info, 0)

    def _acknowledge(self, peer: str, info: SnapshotInfo, offset: int) -> None:
        self._outbox.hold(peer, SnapshotAck(self._term(), self._seq, info.entry_id.index, offset))
