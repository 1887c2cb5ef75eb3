"""Requests to the leader: proposals, reads, membership changes and leadership transfer.

Every accepted proposal gets one of three outcomes by its deadline:

- *applied*: the entry with its index and term was committed.
- *not applied*: another entry was committed at its index. Truncation alone does not prove this, since a third
  node may have the entry and win the next election.
- *unknown*: it timed out, a snapshot covered its index, or the node stopped.
"""

from collections.abc import Callable, Container
from typing import NamedTuple

from tq.broker.replication.raft.interfaces import Monotonic, OnDone, RaftJournal, RaftTimeouts
from tq.broker.replication.raft.membership import Configuration, Membership, pack_configuration
from tq.broker.replication.raft.messages import TimeoutNow
from tq.broker.replication.raft.outbox import Outbox
from tq.broker.replication.raft.pysyncobj_adapter import SyncObjAdapter
from tq.broker.replication.raft.read_index import PendingReads
from tq.broker.replication.raft.replicator import Replicator
from tq.errors import BadRequest, BrokerUnavailable, NotLeader, OutcomeUnknown, TqError

PROPOSALS_MAX = 64
"""The most pending proposals. The engine has one; the rest is for membership changes and tests."""
NEW_LEADER_RETRY_MS = 20
"""The pause to suggest while leadership is changing hands, which takes a few syncs."""


class _Proposal(NamedTuple):
    term: int
    data: bytes
    deadline: float
    done: OnDone


class PendingProposals:
    def __init__(self) -> None:
        self._waiting: dict[int, _Proposal] = {}

    def __bool__(self) -> bool:
        return bool(self._waiting)

    @property
    def is_full(self) -> bool:
        return len(self._waiting) >= PROPOSALS_MAX

    def add(self, index: int, term: int, data: bytes, deadline: float, done: OnDone) -> None:
        """Track a proposal that was appended at `index`."""
        if index in self._waiting:
            text = f"entry {index} was replaced in a later term, but may still be committed"
            self._end(index, OutcomeUnknown(text))
        self._waiting[index] = _Proposal(term, data, deadline, done)

    def data(self, index: int, term: int) -> bytes | None:
        """Return the very bytes object that this node proposed, if the entry at this index and term is that
        one.
        """
        found = self._waiting.get(index)
        return found.data if found is not None and found.term == term else None

    def applied(self, index: int, term: int) -> None:
        """Complete the proposal at `index`, where an entry of this term was applied."""
        found = self._waiting.pop(index, None)
        if found is None:
            return
        if found.term == term:
            found.done(index)
        else:
            found.done(BrokerUnavailable("the leader changed, and this entry was not committed"))

    def skipped(self, upto: int) -> None:
        """Report proposals covered by an installed snapshot as unknown."""
        for index in [index for index in self._waiting if index <= upto]:
            self._end(index, OutcomeUnknown("the leader changed while the entry was in flight"))

    def shorten_deadlines(self, deadline: float) -> None:
        """After stepping down, limit the wait for the next leader to resolve pending proposals."""
        for index, waiting in self._waiting.items():
            self._waiting[index] = waiting._replace(deadline=min(waiting.deadline, deadline))

    def expire(self, now: float) -> None:
        for index in [index for index, waiting in self._waiting.items() if waiting.deadline <= now]:
            self._end(index, OutcomeUnknown("no majority of the nodes replied in time"))

    def next_due(self) -> float:
        if not self._waiting:
            return float("inf")
        return min(waiting.deadline for waiting in self._waiting.values())

    def close(self) -> None:
        for index in list(self._waiting):
            self._end(index, OutcomeUnknown("the broker stopped while the entry was in flight"))

    def _end(self, index: int, error: OutcomeUnknown) -> None:
        found = self._waiting.pop(index, None)
        if found is not None:
            found.done(error)


CAUGHT_UP_ENTRIES = 256
"""How far an observer may lag and still be promoted: one append. Under load it never has the last entry."""
RESIGN_ELECTIONS = 4
"""How many maximum election timeouts lie between two attempts to resign, since each pauses writes."""


class LeaderRequests:
    def __init__(
        self,
        node_id: str,
        raft: SyncObjAdapter,
        journal: RaftJournal,
        outbox: Outbox,
        sender: Replicator,
        membership: Membership,
        *,
        append: Callable[[int, bytes], None],
        applied: Callable[[], int],
        clock: Monotonic,
        times: RaftTimeouts,
    ) -> None:
        """Prepare to lead.

        append: adds an entry to the log. applied: returns the listener's applied index.
        """
        self._node_id = node_id
        self._raft = raft
        self._journal = journal
        self._outbox = outbox
        self._sender = sender
        self._membership = membership
        self._append = append
        self._applied = applied
        self._clock = clock
        self._times = times
        self._transfer_target = ""
        self._transfer_deadline = 0.0
        self._transfer_done: OnDone | None = None
        self._resigns_at = float("-inf")
        self.proposals = PendingProposals()
        self._reads = PendingReads()
        self.sends_now = False
        """Whether a read needs heartbeats to be sent in this step."""

    @property
    def is_ready(self) -> bool:
        """Whether the node leads and has applied all entries of earlier terms."""
        return self._raft.is_leader and self._applied() >= self._raft.first_of_term

    def next_due(self) -> float:
        due = min(self.proposals.next_due(), self._reads.next_due())
        return min(due, self._transfer_deadline) if self._transfer_target else due

    def propose(self, data: bytes, done: OnDone) -> None:
        refusal = self._refusal()
        if refusal is not None:
            done(refusal)
        else:
            self._add(data, done)

    def read_index(self, done: OnDone) -> None:
        if not self.is_ready:
            done(self._not_leader())
        elif self._reads.is_full:
            done(BrokerUnavailable("too many reads are waiting", retry_after_ms=100))
        else:
            deadline = self._clock() + self._times.proposal
            self._reads.add(self._raft.commit_index, self._sender.seq, deadline, done)
            self.sends_now = True

    def confirm_reads(self) -> None:
        """Complete the reads that are confirmed and applied."""
        if self._reads:
            voters = self._membership.current.voters
            self._reads.confirm(self._sender.majority_seq(voters, self._node_id), self._applied())

    def transfer(self, target: str, done: OnDone) -> None:
        refusal = self._refusal()
        if refusal is not None:
            done(refusal)
        elif target == self._node_id or target not in self._membership.current.voters:
            done(BadRequest(f"{target!r} is not another voting node"))
        else:
            self._transfer_target, self._transfer_done = target, done
            self._transfer_deadline = self._clock() + self._times.election_max

    def resign(self, unfit: Container[str]) -> None:
        """Hand over leadership if the voters with healthy disks form a quorum without this node.

        Otherwise commits would still wait for it.
        """
        if self._clock() < self._resigns_at or self._refusal() is not None:
            return
        voters = self._membership.current.voters
        fit = [
            node
            for node in voters
            if node not in unfit and self._is_connected(node) and self.has_caught_up(node)
        ]
        if 2 * len(fit) > len(voters):
            self._resigns_at = self._clock() + RESIGN_ELECTIONS * self._times.election_max
            self.transfer(max(fit, key=lambda node: self._sender.peers[node].match), lambda outcome: None)

    def hand_over(self) -> None:
        """Send TimeoutNow once the transfer's target has the whole log (D9)."""
        if not self._transfer_target:
            return
        if self._clock() >= self._transfer_deadline:
            self._end_transfer(BrokerUnavailable(f"{self._transfer_target} did not take over in time"))
            return
        progress = self._sender.peers.get(self._transfer_target)
        if progress is not None and progress.match == self._journal.last.index:
            self._outbox.hold(self._transfer_target, TimeoutNow(self._raft.term))

    def change_members(self, wanted: Configuration, done: OnDone) -> None:
        refusal = self._refusal() or self._check_change(wanted)
        if refusal is not None:
            done(refusal)
        else:
            self._add(pack_configuration(wanted), done)

    def lost(self) -> None:
        """Handle stepping down. The next leader resolves pending proposals, or they soon time out."""
        self.proposals.shorten_deadlines(self._clock() + self._times.election_max)
        self._reads.refuse(self._not_leader())
        self._end_transfer(None)

    def expire(self) -> None:
        if self.proposals:
            self.proposals.expire(self._clock())
        if self._reads:
            self._reads.expire(self._clock())

    def close(self) -> None:
        self.proposals.close()
        self._reads.refuse(BrokerUnavailable("the broker is stopping"))
        self._end_transfer(BrokerUnavailable("the broker is stopping"))

    def _add(self, data: bytes, done: OnDone) -> None:
        self._append(self._raft.term, data)
        deadline = self._clock() + self._times.proposal
        self.proposals.add(self._journal.last.index, self._raft.term, data, deadline, done)

    def _end_transfer(self, error: TqError | None) -> None:
        """End a transfer of leadership. error: why it failed, or None if this node stepped down."""
        done, self._transfer_done, self._transfer_target = self._transfer_done, None, ""
        if done is not None:
            done(self._raft.term if error is None else error)

    def _refusal(self) -> TqError | None:
        """Return the reason why requests cannot be accepted now, if any."""
        if not self._raft.is_leader:
            return self._not_leader()
        if not self.is_ready:
            return BrokerUnavailable(
                "this node was elected a moment ago and is catching up", retry_after_ms=NEW_LEADER_RETRY_MS
            )
        if self._transfer_target:
            return BrokerUnavailable(
                "this node is transferring leadership", retry_after_ms=NEW_LEADER_RETRY_MS
            )
        if self.proposals.is_full:
            return BrokerUnavailable("too many entries are in flight", retry_after_ms=100)
        return None

    def _not_leader(self) -> NotLeader:
        leader = self._raft.leader
        if not leader or leader == self._node_id:
            return NotLeader("no leader is elected at the moment")
        return NotLeader(f"the leader is {leader}", leader=leader)

    def _check_change(self, wanted: Configuration) -> TqError | None:
        """Return the reason why this configuration change is unsafe, if any (O5, O6)."""
        now = self._membership.current
        if self._membership.changed_at > self._applied():
            return BrokerUnavailable(
                "the previous membership change is not committed yet", retry_after_ms=100
            )
        added, removed = set(wanted.voters) - set(now.voters), set(now.voters) - set(wanted.voters)
        if len(added) + len(removed) > 1:
            return BadRequest("one voting node can be added or removed at a time")
        if set(wanted.voters) & set(wanted.observers) or len(wanted.addresses) != len(wanted.nodes):
            return BadRequest("the configuration names a node twice, or one without an address")
        if self._node_id not in wanted.voters:
            return BadRequest("a leader does not remove itself: transfer the leadership first")
        for node in added:
            if node not in now.observers or not self._is_connected(node):
                return BadRequest(f"{node} must be a connected observer before it votes")
            if not self.has_caught_up(node):
                return BrokerUnavailable(f"{node} is still catching up", retry_after_ms=1_000)
        if removed and 2 * sum(map(self.is_responsive, wanted.voters)) <= len(wanted.voters):
            return BadRequest("removing it would leave no majority of responding voters")
        return None

    def has_caught_up(self, node: str) -> bool:
        """Whether the node is within CAUGHT_UP_ENTRIES of this leader."""
        progress = self._sender.peers.get(node)
        if progress is None or not progress.match or progress.has_lost_entries:
            return False
        return self._journal.last.index - progress.match <= CAUGHT_UP_ENTRIES

    def _is_connected(self, node: str) -> bool:
        progress = self._sender.peers.get(node)
        return node == self._node_id or (progress is not None and progress.is_connected)

    def is_responsive(self, node: str) -> bool:
        """Whether a node replied within the minimum election timeout. A hung process stays connected."""
        progress = self._sender.peers.get(node)
        since = self._clock() - self._times.election_min
        return node == self._node_id or (progress is not None and progress.heard_at >= since)
