"""What one node does with single messages, some of which no correct peer would send."""

import pytest

from tests.sim.manual_core import ManualCore, chain, chunk
from tests.sim.memory_journal import MemoryJournal
from tests.unit.broker.replication.single_core import ONES, THREE, SingleCore
from tests.unit.broker.replication.virtual_cluster import TIMES
from tq.broker.replication.journal.records import EntryId
from tq.broker.replication.raft.inbound import BrokenCluster
from tq.broker.replication.raft.membership import Configuration, MemberSpec, pack_configuration
from tq.broker.replication.raft.messages import (
    Ack,
    Append,
    LeaderHeartbeat,
    Message,
    PreVote,
    PreVoteRequest,
    TermNotice,
    TimeoutNow,
    Vote,
    VoteRequest,
    Voucher,
)
from tq.broker.replication.raft.voter_identity import PeerIdentity

B_ANEW = Configuration.from_specs(
    THREE.specs() | {"b": MemberSpec("", votes=False, is_joining=True, disk="b's second/1")}
)


def acks(sent: list[tuple[str, Message]]) -> list[Ack]:
    return [message for _, message in sent if isinstance(message, Ack)]


def test_repeated_or_older_append_cuts_nothing_off() -> None:
    """The library cut off all behind it, though it had acknowledged them (reproduction t1)."""
    node = SingleCore(ONES)
    assert acks(node.append(1, ONES[1:3], term=1)) == [Ack(1, 7, 4, is_match=True, is_reject=False)]
    assert acks(node.append(2, [], term=1)) == [Ack(1, 7, 3, is_match=True, is_reject=False)]
    assert node.log == ONES


def test_append_cuts_off_exactly_from_the_first_entry_of_another_term() -> None:
    node = SingleCore(ONES)
    answer = acks(node.append(1, [ONES[1], (2, b"new"), (2, b"newer")], term=2))
    assert answer == [Ack(2, 7, 5, is_match=True, is_reject=False)]
    assert node.log == [*ONES[:2], (2, b"new"), (2, b"newer")]


def test_gap_is_refused_with_the_place_to_go_on() -> None:
    node = SingleCore(ONES)
    assert acks(node.append(9, [(1, b"x")], term=1)) == [Ack(1, 7, 6, is_match=False, is_reject=True)]


def test_conflict_is_answered_with_the_first_entry_of_its_term_in_one_round() -> None:
    node = SingleCore([(1, b"a"), (2, b"b"), (2, b"c"), (2, b"d")])
    sent = node.append(4, [(3, b"x")], term=3, prev_term=3)
    assert acks(sent) == [Ack(3, 7, 2, is_match=False, is_reject=True)]
    assert len(node.log) == 4


@pytest.mark.parametrize(
    ("previous", "entries", "prev_term"),
    [(2, [(2, b"other")], None), (3, [], 2)],
    ids=["would replace it", "names it with another term"],
)
def test_leader_that_contradicts_a_committed_entry_stops_the_node(
    previous: int, entries: list[tuple[int, bytes]], prev_term: int | None
) -> None:
    node = SingleCore(ONES, commit=4)
    with pytest.raises(BrokenCluster):
        node.append(previous, entries, term=2, prev_term=prev_term)


def test_entries_whose_terms_go_back_or_ahead_of_the_leaders_stop_the_node() -> None:
    for entries in ([(2, b"x"), (1, b"y")], [(3, b"x")]):
        with pytest.raises(BrokenCluster):
            SingleCore(ONES).append(5, entries, term=2)


def test_same_term_and_another_content_stops_the_node() -> None:
    node = SingleCore(ONES)
    with pytest.raises(BrokenCluster, match="checksum"):
        node.hear("b", Append(1, 1, 5, 1, node.journal.last.crc ^ 1, 0, ()))


def test_a_restored_node_stops_instead_of_acknowledging_entries_that_its_leader_lacks() -> None:
    """Only this node was restored. Its acknowledgement would stop every leader of the others."""
    journal = MemoryJournal()
    journal.reset(EntryId(1_000_005, 1, 0))
    journal.set_term(1, "")
    journal.sync()
    node = ManualCore("a", "bc", journal=journal, applied=journal.base.index)
    with pytest.raises(BrokenCluster, match="restored to entry 1000005"):
        node.hear("b", Append(2, 1, 7, 2, 99, 7, ()))


def test_two_leaders_of_one_term_stop_the_node() -> None:
    node = SingleCore(ONES)
    node.append(5, [], term=2)
    with pytest.raises(BrokenCluster, match="both lead"):
        node.hear("c", LeaderHeartbeat(2, 1, 0))
    node = SingleCore(ONES)
    term = node.win_election()
    with pytest.raises(BrokenCluster, match="both lead"):
        node.hear("c", LeaderHeartbeat(term, 1, 0))


def test_commit_index_counts_only_as_far_as_this_leaders_log_was_compared() -> None:
    """The library took it from messages that compare nothing (reproduction t22)."""
    node = SingleCore(ONES)
    node.hear("b", LeaderHeartbeat(2, 1, 5))
    assert node.committed == []
    node.append(2, [ONES[2]], term=2, commit=5)
    assert node.committed == [b"1", b"2", b"3"]
    node.hear("b", LeaderHeartbeat(2, 9, 5))
    assert node.committed == [b"1", b"2", b"3"]


def test_older_term_is_rejected_and_changes_nothing() -> None:
    node = SingleCore([(1, b"a"), (4, b"b")])
    for message in (
        LeaderHeartbeat(3, 1, 2),
        Append(3, 1, 1, 1, 0, 2, ((3, b"x"),)),
        VoteRequest(3, 9, 9, False),
    ):
        assert node.hear("b", message) == [("b", TermNotice(4))]
    assert node.log == [(1, b"a"), (4, b"b")]


def test_answer_from_another_term_or_connection_commits_nothing() -> None:
    """Reproduction t2."""
    node = SingleCore(ONES)
    term = node.win_election()
    before = node.core.status.commit_index
    node.hear("b", Ack(term - 1, 1, 7, is_match=True, is_reject=False))
    node.core.connected("b", 10)
    node.hear("b", Ack(term, 1, 7, is_match=True, is_reject=False), epoch=1)
    node.hear("watcher", Ack(term, 1, 7, is_match=True, is_reject=False))
    assert node.core.status.commit_index == before
    node.hear("b", Ack(term, 1, 7, is_match=True, is_reject=False), epoch=10)
    assert node.core.status.commit_index == 6


def test_vote_of_an_observer_or_of_an_earlier_term_does_not_count() -> None:
    """The library counts answers (reproduction t14)."""
    node = SingleCore(ONES)
    asked = node.ask()
    node.hear("watcher", PreVote(asked.term, asked.round, True))
    assert node.core.status.role == "follower"
    node.hear("c", PreVote(asked.term, asked.round, True))
    assert node.core.status.role == "candidate"
    term = node.core.status.term
    node.hear("watcher", Vote(term))
    node.hear("b", Vote(term - 1))
    assert node.core.status.role == "candidate"
    node.hear("b", Vote(term))
    assert node.core.status.role == "leader"


def test_higher_term_in_any_answer_makes_a_leader_step_down() -> None:
    """The library ignored it and led on for half a minute (reproduction t18)."""
    for message in (Ack(99, 1, 1, False, False), TermNotice(99)):
        node = SingleCore(ONES)
        node.win_election()
        node.hear("b", message)
        assert (node.core.status.role, node.core.status.term) == ("follower", 99)
        assert node.journal.durable_vote == (99, "")


def test_observer_neither_deposes_a_leader_nor_is_voted_for() -> None:
    """A read-only peer deposed the leader and fed an entry that was applied (reproduction t15)."""
    node = SingleCore(ONES)
    node.append(5, [], term=1)
    assert node.hear("watcher", Append(10**9, 1, 5, 1, node.journal.last.crc, 6, ((2, b"x"),))) == []
    assert node.hear("watcher", VoteRequest(10**9, 99, 99, True)) == []
    assert (node.log, node.core.status.term) == (ONES, 1)


@pytest.mark.parametrize("candidate", ["watcher", "newcomer"])
def test_candidate_that_does_not_vote_by_an_older_configuration_is_voted_for_where_no_leader_is_heard(
    candidate: str,
) -> None:
    """The leader made it a voter and died; of the two that are left, one has not read that yet."""
    node = SingleCore(ONES)
    node.core.connected("newcomer", 3)
    epoch = {"watcher": 1, "newcomer": 3}[candidate]
    asked = PreVoteRequest(1, 5, 6, 1)
    assert node.hear(candidate, asked, epoch=epoch) == [(candidate, PreVote(1, 5, True))]
    assert node.hear(candidate, VoteRequest(2, 6, 1, False), epoch=epoch) == [(candidate, Vote(2))]
    assert node.hear(candidate, VoteRequest(3, 4, 1, False), epoch=epoch) == []


def test_leader_that_observes_by_an_older_configuration_is_heard_where_no_other_speaks() -> None:
    """The leader was rebuilt and elected, and the follower is partway through that history."""
    node = SingleCore(ONES)
    last = node.journal.last
    sent = node.hear("watcher", Append(2, 1, last.index, last.term, last.crc, 0, ((2, b"x"),)))
    assert sent == [("watcher", Ack(2, 1, last.index + 2, is_match=True, is_reject=False))]
    assert node.core.leader == "watcher"


def test_peer_that_is_not_trusted_is_followed_but_its_votes_and_answers_do_not_count() -> None:
    """A resyncing node's log lists outdated disks; see `voter_identity`."""
    node = SingleCore(ONES)
    node.core.connected("b", 10, PeerIdentity("b's third/1", is_familiar=False))
    assert node.hear("b", VoteRequest(9, 9, 9, True), epoch=10) == []
    assert node.hear("b", PreVoteRequest(9, 1, 9, 9), epoch=10) == []
    assert node.hear("b", TermNotice(9), epoch=10) == []
    last = node.journal.last
    sent = node.hear("b", Append(2, 1, last.index, 1, last.crc, 6, ((2, b"x"),)), epoch=10)
    assert sent == [("b", Ack(2, 1, last.index + 2, is_match=True, is_reject=False))]
    assert node.committed[-1] == b"x"


def test_follower_vouches_for_the_leader_it_hears_with_the_disk_that_is_committed() -> None:
    """The requester knows only the leader's old disk. Uncommitted entries must not be vouched for."""
    node = SingleCore(ONES)
    node.append(5, [(2, pack_configuration(B_ANEW))], term=2)
    question = PreVoteRequest(1, 5, 5, 1)
    assert node.hear("c", question) == [("c", PreVote(2, 5, False))]
    node.append(6, [], term=2, commit=6, prev_term=2)
    assert node.hear("c", question) == [
        ("c", PreVote(2, 5, False)),
        ("c", Voucher(2, "b", "b's second/1")),
    ]


@pytest.mark.parametrize("votes", [True, False])
def test_voter_without_a_leader_vouches_for_all_nodes_to_one_that_lacks_what_is_committed(
    votes: bool,
) -> None:
    """One that observes by what is committed here may vote by now, and be the only one that can lead."""
    node = SingleCore(ONES)
    again = Configuration.from_specs(THREE.specs() | {"b": MemberSpec("", votes, disk="b's second/1")})
    node.append(5, [(2, pack_configuration(again))], term=2, commit=6)
    node.now += 10 * TIMES.election_max
    sent = node.hear("c", PreVoteRequest(2, 5, 5, 1))
    assert [message for peer, message in sent if peer == "c"][:2] == [
        PreVote(2, 5, False),
        Voucher(2, "b", "b's second/1"),
    ]
    assert node.hear("c", PreVoteRequest(2, 6, 6, 2)) == [("c", PreVote(2, 6, True))]


def test_candidate_that_a_voter_vouches_for_is_elected_with_that_disk_alone() -> None:
    """With two of five nodes lost, the rebuilt node needs the vote of one that missed its rebuild."""
    for disk, answer in (("b's second/1", [("b", Vote(9))]), ("b's third/1", [])):
        node = SingleCore(ONES)
        node.core.connected("b", 10, PeerIdentity(disk, is_familiar=False))
        assert node.hear("b", VoteRequest(9, 9, 9, False), epoch=10) == []
        node.hear("c", Voucher(2, "b", "b's second/1"))
        assert node.hear("b", VoteRequest(9, 9, 9, False), epoch=10) == answer


def test_leader_that_a_voter_vouches_for_is_accepted_with_that_disk_alone() -> None:
    node = SingleCore(ONES)
    node.hear("c", Voucher(2, "b", "b's second/1"))
    assert node.core.trust.is_vouched_for("b", "b's second/1")
    assert not node.core.trust.is_vouched_for("b", "b's third/1")
    assert not node.core.trust.is_vouched_for("c", "b's second/1")


def test_voucher_of_an_untrusted_peer_is_ignored() -> None:
    node = SingleCore(ONES)
    node.core.connected("c", 10, PeerIdentity("c's second/1", is_familiar=False))
    node.hear("c", Voucher(2, "b", "b's second/1"), epoch=10)
    node.hear("watcher", Voucher(2, "b", "b's second/1"))
    assert not node.core.trust.is_vouched_for("b", "b's second/1")


def test_what_a_disk_acknowledged_does_not_count_once_the_log_names_another() -> None:
    """Its answers were under way when the leader took the node in under its new disk."""
    node = SingleCore(ONES)
    node.core.connected("b", 10, PeerIdentity("b's first/1"))
    node.go()
    term = node.win_election(epoch=10)
    node.hear("c", Ack(term, 1, 7, is_match=True, is_reject=False))
    node.core.change_members(B_ANEW, lambda _: None)
    node.go()
    node.hear("b", Ack(term, 1, 8, is_match=True, is_reject=False), epoch=10)
    assert node.core.status.match["b"] == 0
    node.core.connected("b", 11, PeerIdentity("b's second/1", is_familiar=False))
    node.hear("b", Ack(term, 1, 3, is_match=True, is_reject=False), epoch=11)
    assert node.core.status.match["b"] == 2


def test_vote_request_is_not_heard_while_a_leader_is_unless_that_leader_hands_over() -> None:
    node = SingleCore(ONES)
    node.append(5, [], term=2)
    assert node.hear("c", VoteRequest(3, 9, 2, False)) == []
    assert node.hear("c", PreVoteRequest(2, 5, 9, 2)) == [("c", PreVote(2, 5, False))]
    assert node.hear("c", VoteRequest(3, 9, 2, True)) == [("c", Vote(3))]


def test_follower_that_lost_acknowledged_entries_gets_no_more() -> None:
    node = SingleCore(ONES)
    term = node.win_election()
    node.hear("b", Ack(term, 1, 7, is_match=True, is_reject=False))
    node.core.propose(b"more", lambda _: None)
    node.go()
    sent = node.hear("b", Ack(term, 10**6, 3, is_match=False, is_reject=True))
    node.now += 3 * TIMES.heartbeat
    sent += node.go()
    assert not any(peer == "b" and isinstance(message, Append) for peer, message in sent)
    assert node.core.status.match["b"] == 6


def test_idle_leader_names_a_follower_until_it_returns_with_its_entries() -> None:
    node = SingleCore(ONES)
    term = node.win_election()
    node.hear("b", Ack(term, 1, 7, is_match=True, is_reject=False))
    node.hear("b", Ack(term, 10**6, 7, is_match=False, is_reject=False))
    assert (node.core.status.rolled_back, node.core.has_caught_up("b")) == ((), True)

    node.hear("b", Ack(term, 10**6, 6, is_match=False, is_reject=False))
    assert (node.core.status.rolled_back, node.core.has_caught_up("b")) == (("b",), False)

    node.core.connected("b", 100)
    node.core.propose(b"more", lambda _: None)
    assert any(peer == "b" and isinstance(message, Append) for peer, message in node.go())
    assert node.core.status.rolled_back == ()


def test_idle_leader_sends_a_reconnected_follower_empty_appends_until_one_is_answered() -> None:
    """After a restart, the follower takes no commit index from heartbeats before an append has matched."""
    node = SingleCore(ONES)
    term = node.win_election()
    node.hear("b", Ack(term, 10**6, 7, is_match=True, is_reject=False))

    def appends_to_b() -> list[Append]:
        node.now += 0.11
        return [message for peer, message in node.go() if peer == "b" and isinstance(message, Append)]

    assert appends_to_b() == []
    node.core.connected("b", 2)
    (dropped,) = appends_to_b()
    assert (dropped.prev_index, dropped.commit, dropped.entries) == (6, 6, ())

    node.hear("b", Ack(term, dropped.seq + 1, 7, is_match=False, is_reject=False), epoch=2)
    (repeated,) = appends_to_b()
    node.hear("b", Ack(term, repeated.seq, 7, is_match=True, is_reject=False), epoch=2)
    assert appends_to_b() == []


def test_answer_that_claims_more_than_the_log_holds_stops_the_node() -> None:
    node = SingleCore(ONES)
    term = node.win_election()
    with pytest.raises(AssertionError, match="claims entry"):
        node.hear("b", Ack(term, 1, 50, is_match=True, is_reject=False))


def test_entries_compared_with_an_earlier_leader_are_not_committed_by_the_next_ones_heartbeat() -> None:
    node = SingleCore()
    node.append(0, ONES, term=1)

    node.hear("c", LeaderHeartbeat(2, 1, 5))

    assert (node.log, node.committed) == (ONES, [])


@pytest.mark.parametrize(
    ("peer", "term", "role"), [("b", 3, "candidate"), ("b", 2, "follower"), ("c", 3, "follower")]
)
def test_only_the_leader_can_hand_over_and_only_in_its_current_term(peer, term, role) -> None:
    node = SingleCore(ONES)
    node.append(5, [], term=3)

    node.hear(peer, TimeoutNow(term))

    assert node.core.status.role == role


@pytest.mark.parametrize(("last_term", "is_installed"), [(1, False), (2, True)])
def test_snapshot_that_ends_inside_the_log_is_installed_if_the_terms_differ(last_term, is_installed) -> None:
    node = SingleCore(ONES)
    last = chain(*ONES[:3], (last_term, b"4"))[-1]

    node.hear("b", chunk(2, 1, last, b"state", b"state"))

    assert (node.copies.installed is not None) is is_installed
