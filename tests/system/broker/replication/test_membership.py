"""Nodes of a real cluster that join, leave, lose their disks or find them damaged, while tasks go on."""

import os
import shutil
from contextlib import ExitStack
from pathlib import Path

from lab.corruption import data_bytes
from lab.processes import wait_until
from tests.support.brokers import define_cluster, start_cluster
from tests.support.waiting import DEADLINE_S
from tq import Client

NAMES = ("n1", "n2", "n3", "n4")


def test_node_joins_votes_survives_restarts_and_leaves(tmp_path: Path) -> None:
    with ExitStack() as stack:
        brokers = start_cluster(
            tmp_path, stack, names=NAMES, sections=lambda name: {"raft": {"join": name == "n4"}}
        )
        client = stack.enter_context(Client(brokers.addresses))
        ids = [client.submit_task("echo", b"%d" % number) for number in range(20)]
        follower = brokers.followers()[0]
        brokers.restart("n4")
        new = {"node_id": "n4", "address": brokers.raft_address("n4")}
        status, document = brokers.ask(follower, "POST", "/cluster/nodes", new)
        assert (status, len(document["members"])) == (200, 4)
        brokers.wait_for_role(follower, "n4", "follower", "leader")

        for name in NAMES:
            brokers.kill(name)
        # The files still name three nodes; the log knows that they are four.
        for name in NAMES:
            brokers.start(name)
        for name in NAMES:
            brokers.processes[name].wait_for_event("ready")
        brokers.wait_for_leader()
        wait_until(
            lambda: "unreachable" not in {each["role"] for each in brokers.members("n4").values()} or None,
            DEADLINE_S,
            what=lambda: str(brokers.members("n4")),
        )
        assert sorted(brokers.members("n4")) == list(NAMES)

        # The leader is asked to remove itself: it hands over first, and the next one removes it.
        leader = brokers.wait_for_leader()
        stays = next(name for name in NAMES if name != leader)
        assert brokers.ask(stays, "DELETE", f"/cluster/nodes/{leader}")[0] == 200
        brokers.kill(leader)
        assert sorted(brokers.members(stays)) == sorted(set(NAMES) - {leader})
        ids.append(client.submit_task("echo", b"without it"))
        assert {client.get_task(task_id).status for task_id in ids} == {"pending"}


def test_wiped_and_corrupt_nodes_come_back_as_observers_and_vote_again(tmp_path: Path) -> None:
    with ExitStack() as stack:

        def peers_as_list(name: str) -> dict[str, dict[str, object]]:
            return {"raft": {"peers": [brokers.raft_address(each) for each in brokers.names if each != name]}}

        brokers = define_cluster(tmp_path, stack, sections=peers_as_list)
        brokers.form()
        client = stack.enter_context(Client(brokers.addresses))
        ids = [client.submit_task("echo", b"%d" % number) for number in range(20)]
        leader, (wiped, damaged) = brokers.wait_for_leader(), brokers.followers()

        for _ in range(2):
            brokers.kill(wiped)
            shutil.rmtree(brokers.data_dir(wiped))
            brokers.restart(wiped)
            # Nodes that are given as a list go by their addresses.
            back = brokers.wait_for_role(leader, brokers.raft_address(wiped), "follower")
            assert (
                back["commit_index"] >= brokers.members(leader)[brokers.raft_address(damaged)]["first_index"]
            )

        # It leads when the other one begins anew, who knows it by its first disk and will read of its second.
        assert (
            brokers.ask(leader, "POST", "/cluster/transfer", {"node_id": brokers.raft_address(wiped)})[0]
            == 200
        )

        brokers.kill(damaged)
        newest = max((brokers.data_dir(damaged) / "journal").glob("*.log"))
        os.truncate(newest, data_bytes(newest) // 2)
        broker = brokers.start(damaged)
        broker.wait_for_event("needs_repair")
        broker.wait_for_event("ready")
        brokers.wait_for_role(wiped, brokers.raft_address(damaged), "follower")
        assert (brokers.data_dir(damaged) / "damaged-1" / "journal").is_dir()

        # Both vote again: without the one whose disk was never lost the cluster goes on, and has everything.
        brokers.kill(leader)
        ids.append(client.submit_task("echo", b"without it"))
        assert {client.get_task(task_id).status for task_id in ids} == {"pending"}
