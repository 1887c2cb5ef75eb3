"""Pre-vote and split-vote avoidance."""

import pytest

from tests.unit.broker.replication import virtual_cluster
from tests.unit.broker.replication.single_core import ONES, SingleCore
from tests.unit.broker.replication.virtual_cluster import TIMES
from tq.broker.replication.raft.elections import ROUND_ASKS
from tq.broker.replication.raft.messages import Message, PreVote, PreVoteRequest, Vote, VoteRequest

SLOW_SECONDS = 0.1
SEEDS = 10


def asked(sent: list[tuple[str, Message]]) -> list[str]:
    return [peer for peer, message in sent if isinstance(message, PreVoteRequest)]


@pytest.mark.parametrize("size", [3, 5])
def test_survivors_of_a_leader_elect_the_next_one_in_one_term_on_slow_links(
    size: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Two that stand while the question of the other is under way split the votes, term after term."""
    monkeypatch.setattr(virtual_cluster, "DELAY", SLOW_SECONDS)
    terms = []
    for seed in range(SEEDS):
        cluster = virtual_cluster.VirtualCluster(size, seed=seed)
        leader = cluster.elect()
        cluster.run(1.0)
        leader.crash()
        terms.append(cluster.elect().core.status.term - leader.core.status.term)

    assert terms == [1] * SEEDS


def test_leader_whose_disk_is_slow_now_and_then_stays_leader() -> None:
    cluster = virtual_cluster.VirtualCluster(3)
    leader = cluster.elect()
    term = leader.core.status.term
    leader.sync_seconds = 0.9 * TIMES.election_max
    for number in range(10):
        cluster.commit_on(leader, b"%d" % number)

    assert (leader.core.is_leader, leader.core.status.term) == (True, term)


def test_of_two_that_ask_each_other_the_one_whose_log_holds_less_yields() -> None:
    for last_index, stands in ((5, True), (6, False)):
        node = SingleCore(ONES)
        question = node.ask()
        node.hear("b", PreVoteRequest(1, 7, last_index, 1))

        sent = node.hear("c", PreVote(1, question.round, True))

        assert any(isinstance(message, VoteRequest) for _, message in sent) is stands


def test_peer_that_keeps_losing_elections_does_not_block_others() -> None:
    node = SingleCore(ONES)
    node.hear("b", PreVoteRequest(1, 7, 6, 1))
    due = node.core.next_due
    node.now = due - 0.01

    assert node.hear("b", PreVoteRequest(1, 8, 6, 1)) == [("b", PreVote(1, 8, True))]

    assert node.core.next_due == due


def test_voting_discards_earlier_pre_votes() -> None:
    """Otherwise the node would campaign against the leader it just elected."""
    node = SingleCore(ONES)
    question = node.ask()
    assert ("c", Vote(2)) in node.hear("c", VoteRequest(2, 5, 1, False))
    node.hear("b", PreVote(1, question.round, True))

    assert node.core.next_due >= node.now + TIMES.election_min, (
        "it is not to be woken for a round that is over"
    )
    node.now = node.core.next_due
    assert asked(node.go()) == ["b", "c"]


def test_answer_to_the_first_question_of_a_round_counts_after_the_second_was_asked() -> None:
    """Otherwise slow links would never complete a pre-vote."""
    node = SingleCore(ONES)
    question = node.ask()
    node.now = node.core.next_due
    assert asked(node.go()) == ["b", "c"]

    sent = node.hear("b", PreVote(1, question.round, True))

    assert ("b", VoteRequest(2, 5, 1, False)) in sent


def test_pre_vote_of_an_earlier_round_does_not_count() -> None:
    node = SingleCore(ONES)
    earlier, *_, current = (node.ask() for _ in range(ROUND_ASKS + 1))

    node.hear("b", PreVote(1, earlier.round, True))
    assert node.core.status.role == "follower"

    node.hear("b", PreVote(1, current.round, True))
    assert node.core.status.role == "candidate"
