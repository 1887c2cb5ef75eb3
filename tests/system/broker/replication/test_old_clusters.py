"""A cluster of any release moves to this one if all its nodes stop. Peers that are too old are refused."""

import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from itertools import count
from pathlib import Path
from threading import Event

import pytest
from msgpack import packb, unpackb

from lab.processes import TCP_ONLY, Process, broker_address, program
from lab.processes import start_worker as start_echo_worker
from tests.support.admin import Admin
from tests.support.brokers import NAMES, SHORT_ELECTION_MS, define_cluster, start_broker
from tests.support.paths import ROOT
from tests.support.release import (
    RELEASES,
    accepting_any_broker,
    extract_release,
    releases_since,
    upgrades_since,
)
from tests.support.waiting import DEADLINE_S, wait_until
from tq import App, AsyncClient, Client, TqError, Unsupported, messages
from tq.version import FLOOR_VERSION

pytestmark = pytest.mark.timeout(400)

SENDS_MAX = 5_000
BELOW_FLOOR = list(RELEASES)[-2]
SEQUENCE = ["first", "now", "second", "a", "b"]


@contextmanager
def sending(addresses):
    """Send tasks that no worker serves to each address. Yields the payloads of the acknowledged ones."""
    acknowledged, stop = {address: {} for address in addresses}, Event()

    def send(address):
        with Client(address, timeout=2) as client:
            for number in count():
                if stop.wait(0.01) or number == SENDS_MAX:
                    return
                try:
                    task_id = client.submit_task("unserved", b"%d" % number, queue="unserved")
                except TqError:  # the nodes are starting or stopping
                    continue
                acknowledged[address][task_id] = b"%d" % number

    with ThreadPoolExecutor() as pool:
        senders = [pool.submit(send, address) for address in addresses]
        try:
            yield acknowledged
        finally:
            stop.set()
            for sender in senders:
                sender.result()


def wait_for_more(acknowledged):
    targets = {address: len(each) + 20 for address, each in acknowledged.items()}
    wait_until(lambda: all(len(acknowledged[address]) >= target for address, target in targets.items()))


def start_worker(directory, brokers, command):
    shutil.copy(ROOT / "tests/faults/workflows/upgraded_tasks.py", directory)
    env = {"TQ_BROKER_ADDR": brokers.addresses}
    arguments = (*command, "upgraded_tasks:app", "--queues", "default")
    return Process(arguments, log_path=directory / "worker.log", env=env, directory=directory)


@pytest.mark.parametrize("version", upgrades_since("0.1.0"))
@pytest.mark.parametrize("ending", ["kill", "stop"])
def test_a_cluster_of_any_release_loses_nothing_if_all_nodes_stop(version, ending, tmp_path):
    release = extract_release(tmp_path / "release", version)
    with ExitStack() as stack:
        brokers = define_cluster(tmp_path, stack, election_ms=SHORT_ELECTION_MS)
        addresses, durable = [brokers.addresses], []
        for name in NAMES:
            brokers.start(name, release.command("tq.broker"))
        brokers.wait_for_leader()
        with accepting_any_broker(), Client(brokers.addresses, timeout=DEADLINE_S) as client:
            if version in releases_since("0.2.0"):
                for name in NAMES:
                    brokers.processes[name].wait_for_event("cluster_version_raised")
            if version in releases_since("0.3.0"):
                client.call(messages.CreateNamespace("team"))
                addresses.append(f"tq://{brokers.addresses}/team")
            with sending(addresses) as acknowledged:
                wait_for_more(acknowledged)
                behind = brokers.followers()[0]
                brokers.kill(behind)
                if version in releases_since("0.2.0"):
                    with start_worker(tmp_path, brokers, release.command("tq.worker.main")):
                        durable.append(client.submit_task("sequence", packb([[], {}])))
                        wait_until(lambda: len(client.list_steps(durable[0])) == 2)
                        client.signal(durable[0], "note", packb("a"))
                wait_for_more(acknowledged)
                leader = brokers.wait_for_leader()
                (follower,) = set(NAMES) - {behind, leader}
                if ending == "kill":
                    brokers.kill(leader, follower)
                else:
                    brokers.stop(follower)
                    brokers.stop(leader)

        for name in (behind, follower):
            brokers.start(name)
        assert_whole(acknowledged)
        with (
            start_worker(tmp_path, brokers, (sys.executable, "-m", "tq.worker.main")),
            Client(brokers.addresses, timeout=DEADLINE_S) as client,
        ):
            client.kv.put("works", b"without the third node")
            for task_id in durable:
                client.signal(task_id, "go", packb("now"))
                client.signal(task_id, "note", packb("b"))
                assert unpackb(client.wait_for_result(task_id, timeout=DEADLINE_S)) == SEQUENCE
                assert Path(tmp_path, task_id).read_text().split() == ["first", "second"]

        brokers.start(leader)
        wait_until(lambda: all(map(brokers.has_newest_version, NAMES)))
        for name in (leader, behind):
            wait_until(
                lambda name=name: brokers.ask(name, "POST", "/cluster/transfer", {"node_id": name})[0] == 200,
                every=0.2,
            )
            assert_whole(acknowledged)
        assert not [name for name in NAMES if "state_diverged" in brokers.processes[name].log_tail()]


def assert_whole(acknowledged):
    for address, payloads in acknowledged.items():
        with Client(address, timeout=DEADLINE_S) as client:
            found = {task_id: client.get_task(task_id, with_payload=True) for task_id in payloads}
        assert {task_id: task.payload for task_id, task in found.items()} == payloads
        assert {task.status for task in found.values()} == {"pending"}


def test_a_node_refuses_a_peer_below_the_floor_and_both_name_the_upgrade_step(tmp_path):
    old = extract_release(tmp_path / "release", BELOW_FLOOR).command("tq.broker")
    with ExitStack() as stack:
        brokers = define_cluster(tmp_path, stack)
        brokers.start("n1", old)
        brokers.start("n2", (program("tq-broker"),))

        assert "stop all nodes" in str(brokers.processes["n2"].wait_for_event("peer_refused"))
        assert "stop all nodes" in str(brokers.processes["n1"].wait_for_event("refused_by_peer"))


async def test_every_program_refuses_a_broker_below_the_floor_and_names_the_upgrade_step(tmp_path):
    old, step = (
        extract_release(tmp_path / "release", BELOW_FLOOR).command("tq.broker"),
        "upgrade the brokers first",
    )
    with start_broker(tmp_path, *TCP_ONLY, command=old) as broker:
        address = broker_address(broker)
        with Client(address) as client, pytest.raises(Unsupported, match=step):
            client.submit_task("mail")
        with closing(App(address)) as app, pytest.raises(Unsupported, match=step):
            app.task(lambda: None, name="mail").send()
        with pytest.raises(Unsupported, match=step):
            async with AsyncClient(address) as client:
                await client.submit_task("mail")
        assert step in Admin(address).run("stats").errors
        with start_echo_worker(tmp_path, address) as worker:
            wait_until(lambda: step in worker.log_tail(), what=worker.log_tail)
        with accepting_any_broker(), Client(address) as client:
            assert client.stats().pending_count == 0


def test_a_broker_that_is_held_below_the_floor_does_not_start(tmp_path):
    for flags in (["--validate"], []):
        command = [program("tq-broker"), "--max-cluster-version", str(FLOOR_VERSION - 1), *flags]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=DEADLINE_S)

        assert done.returncode == 2 and "remove the setting" in done.stderr
    assert not list(tmp_path.iterdir())
