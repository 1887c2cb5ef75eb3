"""What a node tells of its cluster when it knows less than others do."""

import asyncio

import pytest

from tq.broker.backend import ReplyCallback
from tq.broker.routing.cluster_admin import ClusterAdmin
from tq.errors import TqError
from tq.messages import Cluster, GetCluster, Member, Reply, TransferLeadership


def member(node: str, role: str, *, last: int, is_self: bool = False, is_joining: bool = False) -> Member:
    return Member(
        node, f"{node}:1", role, 5, last, last, last_index=last, is_self=is_self, is_joining=is_joining
    )


LEADERS_WORD = Cluster(
    (
        member("n1", "observer", last=40, is_joining=True),
        member("n2", "leader", last=99, is_self=True),
        member("n3", "follower", last=99),
    ),
    "n2",
)
ANEW = Cluster(
    (
        member("n1", "follower", last=40, is_self=True),
        member("n2", "leader", last=0),
        member("n3", "follower", last=0),
    ),
    "n2",
)
N3 = Cluster((member("n3", "follower", last=99, is_self=True),), "n2")


class FakeCluster:
    """The cluster view and peer clients of n1, which is resyncing and is listed as a voter."""

    peers = ("n2", "n3")

    def view(self) -> Cluster:
        return ANEW

    async def call(self, peer: str, request: object, seconds: float) -> Cluster:
        return {"n2": LEADERS_WORD, "n3": N3}[peer]


async def test_who_votes_is_the_leaders_word_even_where_a_node_asks_itself() -> None:
    async def ask() -> Cluster:
        answered: asyncio.Future[Reply | TqError] = asyncio.get_running_loop().create_future()
        answer: ReplyCallback = answered.set_result
        ClusterAdmin(FakeCluster(), FakeCluster()).show(GetCluster(), answer)
        cluster = await answered
        assert isinstance(cluster, Cluster)
        return cluster

    cluster = await asyncio.wait_for(ask(), 60)
    shown = {each.node_id: (each.role, each.is_joining, each.lag, each.is_self) for each in cluster.members}
    assert shown == {
        "n1": ("observer", True, 59, True),
        "n2": ("leader", False, 0, False),
        "n3": ("follower", False, 0, False),
    }


class HandingOver:
    """The cluster view and peer clients of the leader n1. Its peer n3 names these leaders in turn."""

    node_id, peers, is_leader = "n1", ("n3",), True

    def __init__(self, leaders):
        self.leaders = leaders

    async def transfer(self, target):
        self.is_leader = target == "n1"

    def view(self):
        return ANEW._replace(leader="n1" if self.is_leader else "")

    async def call(self, peer, request, seconds):
        return N3._replace(leader=self.leaders.pop(0))


@pytest.mark.parametrize("named", [["n1", "", "n2"], ["n1", "n1", "n2"], ["n2"], ["n1"]])
async def test_transfer_replies_as_soon_as_a_node_knows_who_leads_now(named):
    cluster = HandingOver([*named, "asked too often"])
    answered = asyncio.get_running_loop().create_future()
    ClusterAdmin(cluster, cluster).change(TransferLeadership(named[-1]), answered.set_result)

    assert (await asyncio.wait_for(answered, 60)).leader == named[-1]
    assert cluster.leaders == ["asked too often"]
