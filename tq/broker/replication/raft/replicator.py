"""Sends entries and heartbeats to followers, with one append in flight per follower.

Progress comes only from acks. Entries are resent only after a disconnect or a rejection, and a lagging
follower costs one message of memory.

Catch-up at full speed takes CPU, disk and network from clients (see `DESIGN.md`). A follower more than one
append behind therefore gets small batches, each followed by a pause as long as it took. This applies only
while the others have committed within the last heartbeat; otherwise the cluster is idle or needs this
follower.

A follower whose ack the quorum did not need is *spare*: its next entries gather for SPARE_SECONDS, so that it
syncs once for all of them. If another follower stalls, a commit waits at most that long for the spare one.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence

from tq.broker.replication.journal.records import LogSlice
from tq.broker.replication.raft.interfaces import Fetch, Monotonic, RaftJournal, RaftTimeouts
from tq.broker.replication.raft.messages import (
    APPEND_BYTES_MAX,
    APPEND_ENTRIES_MAX,
    INDEX_MAX,
    Ack,
    Append,
    LeaderHeartbeat,
    Message,
)

NEVER = -1e18
THROTTLED_ENTRIES_MIN = 16
ENTRIES_PER_SECOND = 1_000
"""The target rate at which a lagging follower is sent entries.

It catches up on the 20,000 retained entries in 20 s, or in 40 s at 500 new entries a second.
"""
PAUSE_SECONDS_MAX = 0.02
SPARE_SECONDS = 0.02


class CatchUpThrottle:
    """Limits one follower's catch-up rate."""

    __slots__ = ("_asked_at", "_growth", "_keeps_up", "_last_index", "paused_until")

    def __init__(self) -> None:
        self.end()

    def end(self) -> None:
        """Stop throttling."""
        self._asked_at = self.paused_until = NEVER
        self._last_index = self._growth = 0
        self._keeps_up = True

    def entries_max(self, last_index: int, now: float) -> int:
        """Return the next batch size, aiming at twice the log's growth since the last batch or more."""
        entries = THROTTLED_ENTRIES_MIN
        if self._asked_at != NEVER:
            passed, written = now - self._asked_at, last_index - self._last_index
            entries = max(entries, int(passed * ENTRIES_PER_SECOND), 2 * written)
            self._growth = written
        self._asked_at, self._last_index = now, last_index
        return min(entries, APPEND_ENTRIES_MAX)

    def sent(self, entries: int) -> None:
        """Record the actual batch size. If it gains too little on the log, there is no pause."""
        self._keeps_up = entries >= 2 * self._growth

    def on_acknowledged(self, now: float) -> None:
        if self._asked_at != NEVER and self._keeps_up:
            self.paused_until = now + min(now - self._asked_at, PAUSE_SECONDS_MAX)

    def is_paused(self, now: float) -> bool:
        if now >= self.paused_until:
            self.paused_until = NEVER
        return self.paused_until != NEVER


class PeerProgress:
    """The leader's view of one follower."""

    __slots__ = (
        "acked_seq",
        "disk",
        "fence",
        "fetched",
        "heard_at",
        "is_connected",
        "is_fetching",
        "is_sent_all",
        "has_lost_entries",
        "match",
        "needs_append",
        "next_index",
        "pace",
        "pending",
        "sent_at",
        "spare_until",
    )

    def __init__(self, next_index: int, disk: str, *, is_connected: bool) -> None:
        self.next_index = next_index
        self.disk = disk
        self.match = 0
        """The highest index that the follower has synced and that matches our log."""
        self.pending = 0
        """The sequence number of the append or snapshot chunk in flight to the follower, or 0."""
        self.fence = 0
        """The lowest sequence number at which the follower's rejection is not stale (M5)."""
        self.acked_seq = 0
        self.sent_at = NEVER
        self.heard_at = NEVER
        """When the peer last replied, in this term and since our last stall."""
        self.is_connected = is_connected
        self.pace = CatchUpThrottle()
        self.fetched: LogSlice | None = None
        """The peer's next entries, read from the disk."""
        self.is_fetching = False
        self.has_lost_entries = False
        """Whether the follower has lost entries that it acknowledged in this term.

        It is then sent no more (ID3).
        """
        self.is_sent_all = False
        """Whether the peer's last append reached the end of the log, so that it is not catching up."""
        self.spare_until = NEVER
        """The time before which the follower is sent no entries, because a quorum does not need it."""
        self.needs_append = False
        """Whether the follower needs an append even without entries, since heartbeats commit only what
        matched.
        """


class Replicator:
    def __init__(
        self,
        journal: RaftJournal,
        send: Callable[[str, Message], None],
        *,
        clock: Monotonic,
        times: RaftTimeouts,
        send_snapshot: Callable[[str, PeerProgress, int], bool],
        fetch: Fetch,
    ) -> None:
        """Prepare to replicate.

        fetch: see `Fetch`; its callback runs within a step. send_snapshot: sends a chunk to a peer whose next
        entry was trimmed, and returns whether it did.
        """
        self._journal = journal
        self._send = send
        self._clock = clock
        self._times = times
        self._send_snapshot = send_snapshot
        self._fetch = fetch
        self._connected: set[str] = set()
        self.peers: dict[str, PeerProgress] = {}
        self.seq = 0
        self._fresh_seq = 0
        """The lowest sequence number sent after this node's last stall.

        Only its ack proves that a peer is alive.
        """
        self._commit = 0
        self._committed_at = NEVER
        """When the commit index last advanced."""

    def begin_term(self, peers: Mapping[str, str]) -> None:
        """Reset progress on being elected. peers: node id -> disk id."""
        self.peers = {peer: self._fresh(peer, peers[peer]) for peer in sorted(peers)}

    def end_term(self) -> None:
        self.peers = {}

    def set_peers(self, peers: Mapping[str, str]) -> None:
        """Apply a configuration change. A peer with a new disk loses its progress."""
        known = self.peers
        self.peers = {
            peer: known[peer] if peer in known and known[peer].disk == disk else self._fresh(peer, disk)
            for peer, disk in sorted(peers.items())
        }

    def _fresh(self, peer: str, disk: str) -> PeerProgress:
        return PeerProgress(self._journal.last.index + 1, disk, is_connected=peer in self._connected)

    def connected(self, peer: str) -> None:
        self._connected.add(peer)
        progress = self.peers.get(peer)
        if progress is not None:
            # Anything in flight may have been lost.
            progress.is_connected = True
            progress.has_lost_entries = False  # it may be back on the right disk; its next ack tells
            progress.pending = 0
            progress.pace.end()
            progress.fence = self.seq + 1
            progress.next_index = progress.match + 1 if progress.match else progress.next_index
            progress.sent_at = NEVER
            progress.needs_append = True  # a restart forgets what has matched

    def disconnected(self, peer: str) -> None:
        self._connected.discard(peer)
        # Stop throttling until the next commit, since a lagging follower may now be needed for the quorum.
        self._committed_at = NEVER
        for each in self.peers.values():
            each.spare_until = NEVER
        progress = self.peers.get(peer)
        if progress is not None:
            progress.is_connected = False
            progress.pending = 0
            progress.pace.end()

    def on_stall(self) -> None:
        """Discount acks queued during a stall of this process; their senders may have failed since."""
        self._fresh_seq = self.seq + 1
        for progress in self.peers.values():
            progress.heard_at = NEVER

    def next_due(self) -> float:
        dues = [float("inf")]
        for progress in self.peers.values():
            if progress.is_connected:
                dues.append(progress.sent_at + self._times.heartbeat)
                if progress.pace.paused_until != NEVER:
                    dues.append(progress.pace.paused_until)
                if progress.spare_until != NEVER and progress.match < self._journal.last.index:
                    dues.append(progress.spare_until)
        return min(dues)

    def send_all(self, term: int, commit: int, *, at_once: bool = False) -> None:
        """Send the entries and heartbeats that are due. `at_once` sends every peer a message."""
        now = self._clock()
        if commit != self._commit:
            self._commit, self._committed_at = commit, now
        for peer, progress in self.peers.items():
            if not progress.is_connected:
                continue
            is_due = at_once or now >= progress.sent_at + self._times.heartbeat
            if now >= progress.spare_until:
                progress.spare_until = NEVER
            if (
                not progress.pending
                and progress.spare_until == NEVER
                and not progress.has_lost_entries
                and not progress.pace.is_paused(now)
                and (is_due or progress.next_index <= self._journal.last.index)
            ):
                is_sent = self._send_next(peer, progress, term, commit)
            else:
                is_sent = False
            if not is_sent and is_due:
                self._send_heartbeat(peer, progress, term, commit)
                is_sent = True
            if is_sent:
                progress.sent_at = now

    def send_heartbeats(self, term: int, commit: int) -> float:
        """Send only the due heartbeats, and return when the next are due."""
        now, due = self._clock(), float("inf")
        for peer, progress in self.peers.items():
            if progress.is_connected:
                if now >= progress.sent_at + self._times.heartbeat:
                    self._send_heartbeat(peer, progress, term, commit)
                    progress.sent_at = now
                due = min(due, progress.sent_at + self._times.heartbeat)
        return due

    def _send_heartbeat(self, peer: str, progress: PeerProgress, term: int, commit: int) -> None:
        self.seq += 1
        self._send(peer, LeaderHeartbeat(term, self.seq, min(commit, progress.match)))

    def _send_next(self, peer: str, progress: PeerProgress, term: int, commit: int) -> bool:
        journal = self._journal
        previous_index = progress.next_index - 1
        if previous_index < journal.base.index:
            self.seq += 1
            progress.pace.end()
            is_sent = self._send_snapshot(peer, progress, self.seq)
            progress.pending = self.seq if is_sent else 0
            progress.needs_append = True
            return is_sent
        if progress.match == previous_index == journal.last.index and not progress.needs_append:
            return False
        behind = self._behind(progress, previous_index)
        if behind is None:
            return False
        previous, entries = behind
        self.seq += 1
        progress.pending = self.seq
        progress.needs_append = False
        progress.next_index += len(entries)
        progress.is_sent_all = progress.next_index > journal.last.index
        progress.pace.sent(len(entries))
        self._send(peer, Append(term, self.seq, previous.index, previous.term, previous.crc, commit, entries))
        return True

    def _behind(self, progress: PeerProgress, previous: int) -> LogSlice | None:
        """Return the next entries to send, or None while they are being read from the disk."""
        journal = self._journal
        is_at_end = previous == journal.last.index
        knows_previous = is_at_end or previous == journal.base.index or journal.is_cached(previous)
        if knows_previous and (is_at_end or journal.is_cached(previous + 1)):
            return LogSlice(
                journal.entry_id(previous), self._entries(previous + 1, self._entries_max(progress, previous))
            )
        behind, progress.fetched = progress.fetched, None
        if behind is not None and behind.previous.index == previous:
            return behind
        if not progress.is_fetching:
            progress.is_fetching = True
            entries_max = self._entries_max(progress, previous)
            self._fetch(previous, entries_max, lambda found: self._fetched(progress, found))
        return None

    def _fetched(self, progress: PeerProgress, found: LogSlice | None) -> None:
        progress.is_fetching = False
        progress.fetched = found

    def _entries_max(self, progress: PeerProgress, previous: int) -> int:
        now = self._clock()
        is_paced = (
            self._commit - previous > APPEND_ENTRIES_MAX and now - self._committed_at <= self._times.heartbeat
        )
        if is_paced:
            return progress.pace.entries_max(self._journal.last.index, now)
        progress.pace.end()
        return APPEND_ENTRIES_MAX

    def _entries(self, start: int, entries_max: int) -> tuple[tuple[int, bytes], ...]:
        found: list[tuple[int, bytes]] = []
        bytes_left = APPEND_BYTES_MAX
        for index in range(start, min(start + entries_max, self._journal.last.index + 1)):
            entry = self._journal.entry(index)
            bytes_left -= len(entry.data)
            if found and bytes_left < 0:
                break
            found.append((entry.term, entry.data))
        return tuple(found)

    def on_ack(self, peer: str, ack: Ack) -> bool:
        """Handle an ack from this term (M5). Return whether the match index advanced."""
        progress = self.peers[peer]
        now = self._clock()
        if ack.seq >= self._fresh_seq:
            progress.heard_at = now
        progress.acked_seq = max(progress.acked_seq, min(ack.seq, self.seq))
        if progress.pending and ack.seq >= progress.pending:
            if not ack.is_match and not ack.is_reject and progress.match:
                # A later message was acknowledged first, so the append was dropped.
                progress.next_index = progress.match + 1
                progress.needs_append = True
            progress.pending = 0
            progress.pace.on_acknowledged(now)
        if ack.is_match:
            match = ack.next_index - 1
            if match > self._journal.last.index:
                raise AssertionError(
                    f"{peer} claims entry {match}; the log ends at {self._journal.last.index}"
                )
            progress.next_index = max(progress.next_index, match + 1)
            grew = match > progress.match
            progress.match = max(progress.match, match)
            return grew
        if ack.is_reject and ack.seq >= progress.fence:
            progress.has_lost_entries = ack.next_index <= progress.match
            if progress.has_lost_entries:
                progress.pace.end()
            else:
                progress.next_index = max(1, min(ack.next_index, self._journal.last.index + 1))
            progress.fence = self.seq + 1
        elif ack.seq >= progress.fence and 0 < ack.next_index <= progress.match == self._journal.last.index:
            # An idle leader sends nothing to reject, but the ack of a heartbeat shows where the log ends.
            progress.has_lost_entries = True
        return False

    def pause_if_spare(self, peer: str, voters: Sequence[str]) -> None:
        """Pause sending to a follower that has just acknowledged entries, if a quorum had them without it."""
        progress = self.peers[peer]
        holders = 1  # this node
        for voter in voters:
            other = self.peers.get(voter)
            if other is not None and other is not progress and other.is_connected:
                holders += other.match >= progress.match
        if progress.is_sent_all and 2 * holders > len(voters):
            progress.spare_until = self._clock() + SPARE_SECONDS

    def lagging_peers(self) -> set[str]:
        """Peers that lack entries which are not in memory any more."""
        journal = self._journal
        return {
            peer
            for peer, progress in self.peers.items()
            if progress.match < journal.last.index and not journal.is_cached(progress.match + 1)
        }

    def majority_seq(self, voters: Iterable[str], node_id: str) -> int:
        """Return the highest seq acknowledged by a quorum that includes this node."""
        seqs = sorted(
            INDEX_MAX if voter == node_id else self.peers[voter].acked_seq if voter in self.peers else 0
            for voter in voters
        )
        return seqs[(len(seqs) - 1) // 2]


def fetch_now(journal: RaftJournal) -> Fetch:
    """Return a synchronous Fetch, for in-memory journals."""

    def fetch(previous: int, entries_max: int, done: Callable[[LogSlice | None], None]) -> None:
        done(journal.read_after(previous, entries_max=entries_max, bytes_max=APPEND_BYTES_MAX))

    return fetch


def defer_fetch_results(fetch: Fetch, put: Callable[[Callable[[], None]], None]) -> Fetch:
    """Wrap a Fetch so that its result is handled in the next step."""
    return lambda previous, entries_max, done: fetch(
        previous, entries_max, lambda found: put(lambda: done(found))
    )
