"""A leader answers a read only once it knows that its commit index is current."""

import pytest

from tests.sim.manual_core import ManualCore, ack
from tq.errors import NotLeader


def acknowledge_latest(node, peer):
    latest = [message for to, message in node.out if to == peer][-1]
    node.hear(peer, ack(latest.term, latest.seq, node.journal.last.index + 1))


@pytest.mark.parametrize(("followers", "needed"), [("A", "A"), ("AB", "A"), ("ABC", "AB"), ("ABCD", "AB")])
def test_a_read_waits_until_a_quorum_acknowledges_a_message_sent_after_it(followers, needed):
    node = ManualCore("L", followers)
    node.lead(followers)
    for peer in followers:
        acknowledge_latest(node, peer)
    answers = []

    node.core.read_index(answers.append)
    node.go()

    for peer in needed:
        assert answers == []
        acknowledge_latest(node, peer)
    assert answers == [node.commit]


def test_a_new_leader_refuses_reads_until_it_commits_an_entry_of_its_term():
    node = ManualCore("L", "AB")
    node.campaign("A")
    assert node.core.status.role == "leader"
    answers = []

    node.core.read_index(answers.append)
    node.go()

    assert [type(each) for each in answers] == [NotLeader]
