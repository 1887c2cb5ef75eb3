"""Ablations of message validation and voter identity: M1-M9."""

import hmac
from types import SimpleNamespace
from typing import Any

from tests.integration.broker.replication import test_transport
from tests.sim import members
from tests.sim.ablations import scenarios
from tests.sim.ablations.ablation import Ablation, Change, Scenario, Seeds, edited
from tests.sim.schedule import LEADER, Fault
from tests.unit.broker.replication import test_core, test_elections, test_inbound
from tests.unit.sim.reproductions import test_tq_elections, test_tq_replication
from tq.broker.replication.cluster.peer_disks import PeerDisks
from tq.broker.replication.raft.core import RaftCore
from tq.broker.replication.raft.elections import Elections
from tq.broker.replication.raft.inbound import MessageHandler
from tq.broker.replication.raft.leader import LeaderRequests
from tq.broker.replication.raft.replicator import Replicator
from tq.broker.replication.raft.snapshot_transfer import SnapshotReceiver
from tq.broker.replication.raft.voter_identity import VoterIdentities
from tq.broker.replication.transport import handshake

_ON_APPEND = MessageHandler._on_append
BUSY = {"latency": (0.0005, 0.03), "rate": 40.0, "nodes": 3}
SLOW = {"latency": (0.0005, 0.1), "rate": 40.0, "nodes": 3}


def _keep_nothing(self: MessageHandler, append: Any) -> int:
    """As the library does: whatever stands behind the entry a message names is cut off."""
    if append.prev_index < self._journal.last.index:
        self._truncate_from(max(append.prev_index, self._journal.base.index) + 1)
    for term, data in append.entries:
        self._append(term, data)
    return self._journal.last.index


def _believe_commit(self: MessageHandler, peer: str, append: Any) -> None:
    """As the library does: the leader's commit index is taken before anything is compared."""
    if self._accepts_leader(peer, append.term):
        self._follow(peer, append.term, min(append.commit, self._journal.last.index))
        _ON_APPEND(self, peer, append)


def _nothing(*_: object, **__: object) -> None:
    return None


_ANYBODY = Change(VoterIdentities, "recognises", lambda self, peer: True)
_ANY_EPOCH = edited(RaftCore, "_received", ("if epoch == self._epochs.get(peer):", "if True:"))
_ANY_TERM = edited(
    MessageHandler,
    "_is_current_reply",
    ("return term == self._raft.term and self._raft.is_leader", "return self._raft.is_leader"),
)

MESSAGES = (
    Ablation(
        "M1",
        "a stream begins with a proof",
        (Change(handshake, "hmac", SimpleNamespace(compare_digest=lambda *_: True, digest=hmac.digest)),),
        Scenario(test_transport.test_proof_is_of_one_secret_one_side_and_these_hellos),
    ),
    Ablation(
        "M1 ID1 ID2",
        "a node is its name and its disk",
        (Change(PeerDisks, "check", _nothing),),
        Scenario(test_transport.test_node_is_trusted_with_the_disk_it_came_with_first_and_after_a_restart),
    ),
    Ablation(
        "ID1",
        "votes and answers of an unbelieved peer do not count",
        (_ANYBODY,),
        Scenario(
            test_inbound.test_peer_that_is_not_trusted_is_followed_but_its_votes_and_answers_do_not_count
        ),
    ),
    Ablation(
        "ID2",
        "what a disk said does not count for the next one",
        (_ANYBODY,),
        Scenario(test_inbound.test_what_a_disk_acknowledged_does_not_count_once_the_log_names_another),
    ),
    Ablation(
        "ID1",
        "only voters that are believed vouch for a leader",
        (_ANYBODY,),
        Scenario(test_inbound.test_voucher_of_an_untrusted_peer_is_ignored),
    ),
    Ablation(
        "M1 ID1 ID2",
        "a node that lost its disk is another one",
        (
            Change(members, "recognises", lambda configuration, peer, shown: True),
            _ANYBODY,
        ),
        # One node lags and another is wiped; together they elect a leader that lacks acknowledged tasks.
        Seeds(
            "I3 state machine safety",
            (),
            (1, 3),
            BUSY,
            faults=(
                Fault(3.0, "isolate", 0, 1, 1.5),
                Fault(4.4, "lose_disk", 1, 0, 0.05),
                Fault(4.45, "isolate", LEADER, 0, 3.0),
            ),
        ),
    ),
    Ablation(
        "M2",
        "frames of a replaced stream are dropped",
        (_ANY_EPOCH,),
        Scenario(test_inbound.test_answer_from_another_term_or_connection_commits_nothing),
    ),
    Ablation(
        "M5",
        "answers of another term are dropped",
        (_ANY_TERM,),
        Scenario(test_tq_replication.test_t2_an_acknowledgement_of_an_earlier_term_commits_nothing),
    ),
    Ablation(
        "M3",
        "an observer deposes no leader",
        (Change(MessageHandler, "_follows_another", lambda self, peer: False),),
        Scenario(test_inbound.test_observer_neither_deposes_a_leader_nor_is_voted_for),
    ),
    Ablation(
        "M3",
        "votes come from voters",
        (Change(MessageHandler, "_is_voter", lambda self, peer: True),),
        Scenario(test_inbound.test_vote_of_an_observer_or_of_an_earlier_term_does_not_count),
    ),
    Ablation(
        "M4",
        "a leader of an earlier term is not heard",
        (edited(MessageHandler, "_accepts_leader", ("if term < self._raft.term:", "if False:")),),
        Scenario(test_inbound.test_older_term_is_rejected_and_changes_nothing),
    ),
    Ablation(
        "M4",
        "two leaders of one term stop the node",
        (edited(MessageHandler, "_accepts_leader", ("if term == self._raft.term:", "if False:")),),
        Scenario(test_inbound.test_two_leaders_of_one_term_stop_the_node),
    ),
    Ablation(
        "M4",
        "terms within a message do not go back",
        (edited(MessageHandler, "_keep", ("if not term <= entry_term <= append.term:", "if False:")),),
        Scenario(test_inbound.test_entries_whose_terms_go_back_or_ahead_of_the_leaders_stop_the_node),
    ),
    Ablation(
        "M4",
        "what stands before must be the same",
        (Change(MessageHandler, "_mismatch", lambda self, append: 0),),
        Seeds("I2 log matching", ("isolate", "halves"), (4,), BUSY),
    ),
    Ablation(
        "M4",
        "a conflict is answered with the first entry of its term",
        (edited(MessageHandler, "_mismatch", ("while previous - 1 > commit and", "while False and")),),
        Scenario(test_inbound.test_conflict_is_answered_with_the_first_entry_of_its_term_in_one_round),
    ),
    Ablation(
        "M4",
        "a leader that names a committed entry with another term stops the node",
        (edited(MessageHandler, "_mismatch", ("if previous <= commit:", "if False:")),),
        Scenario(
            test_inbound.test_leader_that_contradicts_a_committed_entry_stops_the_node,
            {"previous": 3, "entries": [], "prev_term": 2},
        ),
    ),
    Ablation(
        "M4",
        "a committed entry is never cut",
        (edited(MessageHandler, "_keep", ("if index <= self._raft.commit_index:", "if False:")),),
        Scenario(
            test_inbound.test_leader_that_contradicts_a_committed_entry_stops_the_node,
            {"previous": 2, "entries": [(2, b"other")], "prev_term": None},
        ),
    ),
    Ablation(
        "M4",
        "equal index and term with another content stop the node",
        (edited(MessageHandler, "_mismatch", ("if held.crc != append.prev_crc:", "if False:")),),
        Scenario(test_inbound.test_same_term_and_another_content_stops_the_node),
    ),
    Ablation(
        "M4",
        "what agrees is kept",
        (Change(MessageHandler, "_keep", _keep_nothing),),
        Seeds("I6 committed entry cut", ("reset", "flap"), (2, 1, 3), SLOW),
    ),
    Ablation(
        "M4",
        "commit never passes what is proven equal",
        (Change(MessageHandler, "_on_append", _believe_commit),),
        Seeds("raised:BrokenCluster", ("isolate", "halves"), (4,), BUSY),
    ),
    Ablation(
        "M5",
        "a rejection from before counts no more",
        (
            edited(
                Replicator, "on_ack", ("if ack.is_reject and ack.seq >= progress.fence:", "if ack.is_reject:")
            ),
        ),
        Scenario(scenarios.rejection_from_before_a_match_changes_nothing),
    ),
    Ablation(
        "M5",
        "the next entry to send never goes back by an older answer",
        (edited(Replicator, "on_ack", ("max(progress.next_index, match + 1)", "match + 1")),),
        Scenario(scenarios.match_of_an_older_message_sends_nothing_twice),
    ),
    Ablation(
        "M5",
        "a follower that claims more than there is stops the leader",
        (edited(Replicator, "on_ack", ("if match > self._journal.last.index:", "if False:")),),
        Scenario(test_inbound.test_answer_that_claims_more_than_the_log_holds_stops_the_node),
    ),
    Ablation(
        "M6",
        "a voter counts once in a term",
        (edited(Elections, "on_vote", ("if peer not in self._voted[1]:", "if True:")),),
        Scenario(scenarios.voter_who_answers_twice_does_not_elect),
    ),
    Ablation(
        "M6",
        "no vote while a leader is heard",
        (edited(Elections, "on_vote_request", ("and self.hears_leader and", "and False and")),),
        Scenario(test_inbound.test_vote_request_is_not_heard_while_a_leader_is_unless_that_leader_hands_over),
    ),
    Ablation(
        "M6 O3",
        "a node asks before it stands",
        (
            edited(
                Elections,
                "may_campaign",
                ("if self._round and self._is_enough(self._granted | {self._node_id}):", "if True:"),
            ),
        ),
        Scenario(scenarios.node_that_cannot_win_does_not_campaign),
    ),
    Ablation(
        "M6",
        "a round of questions is over when this node has voted",
        (
            edited(
                Elections,
                "may_campaign",
                ("if is_waiting or self._round_term != self._raft.term:", "if False:"),
            ),
        ),
        Scenario(test_elections.test_voting_discards_earlier_pre_votes),
    ),
    Ablation(
        "M6",
        "the granted candidate goes first",
        (edited(Elections, "_yield_to", ("self.postpone()", "pass")),),
        Scenario(
            test_elections.test_survivors_of_a_leader_elect_the_next_one_in_one_term_on_slow_links,
            {"size": 3},
        ),
    ),
    Ablation(
        "M7",
        "an answer of a higher term deposes",
        (
            edited(
                MessageHandler,
                "_is_current_reply",
                ("if term > self._raft.term and self._is_member(peer):", "if False:"),
            ),
        ),
        Scenario(test_tq_elections.test_t18_a_leader_whose_term_is_over_gives_up_at_once),
    ),
    Ablation(
        "M7",
        "a deposed leader waits a whole timeout",
        (
            edited(Elections, "step_down", ("self.postpone()", "pass")),
            edited(RaftCore, "role_changed", ("self._elections.postpone()", "pass")),
        ),
        Scenario(scenarios.deposed_leader_waits_a_whole_timeout),
    ),
    Ablation(
        "M8",
        "a snapshot of what is committed is not taken",
        (edited(MessageHandler, "_on_snapshot_chunk", ("if chunk.last_index <= commit:", "if False:")),),
        Scenario(test_tq_replication.test_t20_a_snapshot_of_what_is_committed_changes_nothing),
    ),
    Ablation(
        "M8",
        "a piece of a snapshot commits nothing",
        (
            edited(
                MessageHandler,
                "_on_snapshot_chunk",
                ("chunk.term, 0)", "chunk.term, self._journal.last.index)"),
            ),
        ),
        Scenario(
            test_tq_replication.test_t22_a_deposed_leader_commits_nothing_on_the_first_chunk_of_a_snapshot
        ),
    ),
    Ablation(
        "M8",
        "the log stands still while a snapshot is installed",
        (edited(MessageHandler, "_on_append", ("if self._snapshots_in.is_installing:", "if False:")),),
        Scenario(scenarios.log_stands_still_while_a_snapshot_is_installed),
    ),
    Ablation(
        "M8",
        "pieces of a snapshot follow each other",
        (edited(SnapshotReceiver, "on_chunk", ("chunk.offset == self._offset and", "")),),
        Scenario(scenarios.piece_of_a_snapshot_at_another_offset_is_not_kept),
    ),
    Ablation(
        "M9",
        "entries are taken by the leader only",
        (edited(LeaderRequests, "_refusal", ("if not self._raft.is_leader:", "if False:")),),
        Scenario(test_core.test_followers_refuse_proposals_and_name_the_leader),
    ),
)
