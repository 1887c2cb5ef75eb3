"""Snapshots on their way between nodes: one piece under way per peer, asked for again after a lost connection.

The sender asks with an empty piece how far the receiver is, and sends from there; so a transfer goes on where it was
cut off, after a restart of either side, too. The receiver verifies the whole before it touches anything, and while it
installs neither log nor state move. The library hears nothing of it before it is done (A6 to A9).
"""

from __future__ import annotations

from collections.abc import Callable, Collection

from tq.broker.replication.journal.records import EntryId
from tq.broker.replication.raft.interfaces import Monotonic, RaftJournal, SnapshotInfo, Snapshots
from tq.broker.replication.raft.messages import CHUNK_BYTES_MAX, Message, SnapshotAck, SnapshotChunk
from tq.broker.replication.raft.outbox import Outbox

UNKNOWN = -1
KEPT_SECONDS = 1_800.0
"""How long the log is kept for a peer that got the last piece, or none: it installs, starts again and reads on. One that
takes longer gets another snapshot."""


class _Transfer:
    """To one peer.

    info: what it gets, None until there is one that the log goes on from. kept: entries behind this one stay in the log,
    because the peer needs them afterwards. until: by the clock, unless it gets on. offset: how much the receiver is known
    to hold, UNKNOWN until it has said so.
    """

    __slots__ = ("info", "kept", "offset", "until")

    def __init__(self, kept: int, until: float) -> None:
        self.info: SnapshotInfo | None = None
        self.kept = kept
        self.until = until
        self.offset = UNKNOWN


class SnapshotSender:
    """Sends snapshots, and says what the log must keep for those who get them: a large one takes minutes to be made, sent
    and installed, and would be of no use if the log went on from somewhere else by then."""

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
        """What was under way may be lost: ask again how far the peer is."""
        transfer = self._transfers.get(peer)
        if transfer is not None:
            transfer.offset = UNKNOWN

    def forget(self) -> None:
        """This node leads no longer."""
        self._transfers.clear()

    def lowest_index(self, behind: Collection[str]) -> int | None:
        """Entries behind this one are needed after a transfer; None without one.

        behind: the peers that still lack what the log has not in memory. Transfers to others are over, and so are those
        that have not got on for KEPT_SECONDS.
        """
        now = self._clock()
        for peer, transfer in list(self._transfers.items()):
            if peer not in behind or transfer.until < now:
                del self._transfers[peer]
        return min((transfer.kept for transfer in self._transfers.values()), default=None)

    def send(self, peer: str, term: int, seq: int) -> bool:
        """The next piece, if there is one to send; False: the peer has it all, or there is no snapshot yet."""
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
        link = info.entry_id
        self._send(
            peer,
            SnapshotChunk(
                term,
                seq,
                link.index,
                link.term,
                link.crc,
                info.size,
                info.digest,
                info.members,
                max(transfer.offset, 0),
                data,
            ),
        )
        return True

    def _choose(self, transfer: _Transfer) -> SnapshotInfo | None:
        """The newest snapshot, if the log goes on from it."""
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
            # It was received whole and did not match its digest, or there was no room for it. Read again it would be as damaged: make
            # another, but not while somebody else receives this one, who would have to begin anew.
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
        """on_whole(peer, info, is_installed): a transfer that this peer sent has ended."""
        self._snapshots = snapshots
        self._outbox = outbox
        self._term = term
        self._on_whole = on_whole
        self._info: SnapshotInfo | None = None
        self._offset = 0
        self._seq = 0
        self.is_installing = False

    def on_chunk(self, peer: str, chunk: SnapshotChunk) -> None:
        """Keep a piece of a snapshot that is wanted: its last entry is above everything committed here."""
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
        self._answer(peer, info, self._offset if is_same else 0)
        if is_same and self._offset == info.size and not self.is_installing:
            self.is_installing = True
            self._snapshots.install(info, lambda is_installed: self._on_whole(peer, info, is_installed))

    def ended(self, peer: str, info: SnapshotInfo, is_installed: bool) -> None:
        """The owner has taken the outcome in; go on."""
        self.is_installing = False
        self._info = None
        self._offset = 0
        if not is_installed:
            self._answer(peer, info, 0)

    def _answer(self, peer: str, info: SnapshotInfo, offset: int) -> None:
        self._outbox.hold(peer, SnapshotAck(self._term(), self._seq, info.entry_id.index, offset))
