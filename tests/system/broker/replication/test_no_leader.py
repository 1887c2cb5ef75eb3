"""Health and errors explain refused nodes and lost quorums."""

import json
import shutil
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from lab.cluster import Brokers
from lab.processes import ProcessFailed, wait_until
from tests.support.admin import Admin
from tests.support.brokers import SHORT_ELECTION_MS, start_cluster
from tests.support.waiting import DEADLINE_S
from tests.system.broker.replication.queries import problems, until_held
from tq import Client


def submitted(brokers: Brokers) -> str:
    """The id of a new task."""
    return str(brokers.ask("n2", "POST", "/tasks", {"task_type": "echo"})[1]["task_id"])


def has_logged_every_disk(brokers: Brokers, name: str) -> bool:
    """Whether the node's journal names the disks of all nodes. No API reports that."""
    records = [json.loads((brokers.data_dir(each) / "peers.json").read_text()) for each in brokers.names]
    journal = b"".join(path.read_bytes() for path in (brokers.data_dir(name) / "journal").glob("*.log"))
    return all(disk.encode() in journal for record in records for disk in record["peers"].values())


def test_wiped_majority_forms_no_cluster_and_is_restored_from_the_survivor(
    tmp_path: Path,
) -> None:
    with ExitStack() as stack:
        brokers = start_cluster(tmp_path, stack, election_ms=SHORT_ELECTION_MS)
        with Client(brokers.addresses) as client:
            task_id = client.submit_task("echo", b"kept")
        keeper, *wiped = brokers.processes
        until_held(brokers, keeper, task_id)
        # Until its log names the disks, the survivor takes itself for a new node, and refuses nobody.
        wait_until(lambda: has_logged_every_disk(brokers, keeper), DEADLINE_S, what=lambda: "the disks' ids")
        for name in wiped:
            brokers.kill(name)
            shutil.rmtree(brokers.data_dir(name))
        # Until it steps down, a leader takes one new disk back as an observer, and stops refusing it.
        wait_until(lambda: not brokers.leader(), DEADLINE_S, what=lambda: f"{keeper} to step down")
        for name in wiped:
            brokers.start(name)
        for name in wiped:
            brokers.processes[name].wait_for_event("refused_by_peer")
            assert f"{keeper} refuses this node" in problems(brokers, name)
        status, refusal = brokers.ask(wiped[0], "POST", "/tasks", {"task_type": "echo"})
        assert (status, "no leader is elected" in refusal["error"]) == (503, True)
        assert "has an empty log" in refusal["error"]

        # The way back: a copy of what is left, made where it is, for every node to begin with.
        copy = tmp_path / "copy"
        assert Admin(brokers.address(keeper)).run("backup", str(copy)).exit_code == 0
        for name in (keeper, *wiped):
            brokers.kill(name)
            shutil.rmtree(brokers.data_dir(name))
            restored = Admin().run(
                "restore", str(copy), "--data-dir", str(brokers.data_dir(name)), "--cluster"
            )
            assert restored.exit_code == 0, restored.errors
        for name in (keeper, *wiped):
            brokers.start(name)
        brokers.wait_for_leader()
        with Client(brokers.addresses) as client:
            client.submit_task("echo", b"goes on")
            assert client.get_task(task_id).status == "pending"


def test_unknown_node_reports_how_to_add_it_and_then_joins(tmp_path: Path) -> None:
    with ExitStack() as stack:
        brokers = start_cluster(tmp_path, stack, names=("n1", "n2", "n3", "n4"))
        broker = brokers.start("n4")
        broker.wait_for_event("refused_by_peer")
        assert "tq-admin add-node n4" in problems(brokers, "n4")
        new = {"node_id": "n4", "address": brokers.raft_address("n4")}
        assert brokers.ask("n1", "POST", "/cluster/nodes", new)[0] == 200
        brokers.wait_for_role("n4", "n4", "follower", "leader")
        wait_until(lambda: not problems(brokers, "n4"), DEADLINE_S, what=lambda: problems(brokers, "n4"))


def test_node_whose_record_of_its_peers_is_corrupt_takes_them_from_the_log(tmp_path: Path) -> None:
    with ExitStack() as stack:
        brokers = start_cluster(tmp_path, stack)
        record = brokers.data_dir("n1") / "peers.json"

        def starts() -> bool:
            """Until the log records every disk, the node exits and keeps its data."""
            until_held(brokers, "n1", submitted(brokers))
            brokers.kill("n1")
            record.write_text("{")
            with suppress(ProcessFailed):
                brokers.restart("n1")
                return True
            assert "peers.json is corrupt; verify" in brokers.processes["n1"].log_tail()
            record.unlink()
            brokers.restart("n1")
            return False

        wait_until(starts, DEADLINE_S, what=lambda: "a log that names the disks")
        brokers.processes["n1"].wait_for_event("peers_forgotten")
        assert not list(brokers.data_dir("n1").glob("damaged-*"))
        until_held(brokers, "n1", submitted(brokers))


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_without_a_majority_it_is_said_who_is_missing(tmp_path: Path, role: str) -> None:
    with ExitStack() as stack:
        brokers = start_cluster(tmp_path, stack, election_ms=SHORT_ELECTION_MS)
        left = brokers.wait_for_leader() if role == "leader" else brokers.followers()[0]
        gone = [name for name in brokers.processes if name != left]
        for name in gone:
            brokers.kill(name)
        missing = f"{', '.join(gone)} cannot be reached, and 2 of the 3 voters must be up"
        # A leader that has not stepped down yet appends the write, so its outcome is unknown.
        status, refusal = brokers.ask(left, "POST", "/tasks", {"task_type": "echo"})
        assert (status, refusal["outcome"]) in {(503, "unavailable"), (504, "unknown")}
        assert missing in refusal["error"]
        assert missing in problems(brokers, left)
        if status == 504:  # by now it knows that nobody leads
            status, refusal = brokers.ask(left, "POST", "/tasks", {"task_type": "echo"})
        assert (status, missing in refusal["error"]) == (503, True)
