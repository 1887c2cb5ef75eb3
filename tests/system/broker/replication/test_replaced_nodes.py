"""Real nodes that return with an empty or an old disk, or beside their frozen predecessor."""

import shutil
from contextlib import ExitStack, closing
from types import SimpleNamespace

import pytest

from lab.network import Direct
from lab.processes import TCP_ONLY, broker_address
from tests.support.admin import Admin
from tests.support.brokers import NAMES, SHORT_ELECTION_MS, define_cluster, start_broker, start_cluster
from tests.support.waiting import DEADLINE_S, wait_until
from tests.system.broker.replication.queries import problems, until_held
from tq import Client


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


def wait_for_problem(brokers, name, text):
    wait_until(lambda: text in problems(brokers, name), what=lambda: problems(brokers, name), every=0.1)


def submit(brokers):
    with Client(",".join(map(brokers.address, brokers.working)), timeout=DEADLINE_S) as client:
        return client.submit_task("echo", b"")


def test_empty_nodes_wait_for_the_node_that_has_the_data(tmp_path, stack):
    with start_broker(tmp_path / "single", *TCP_ONLY) as single, Client(broker_address(single)) as client:
        task_id = client.submit_task("echo", b"")
        client.backup(str(tmp_path / "copy"))
    brokers = define_cluster(tmp_path, stack, election_ms=1_000)
    restore = ("restore", str(tmp_path / "copy"), "--data-dir", str(brokers.data_dir("n3")), "--cluster")
    assert Admin().run(*restore).exit_code == 0
    brokers.start("n1")
    brokers.start("n2")

    wait_for_problem(brokers, "n1", "this node is empty and waits for n3,")
    # The node holds a request for several election timeouts.
    assert brokers.ask("n1", "POST", "/tasks", {"task_type": "echo"})[0] == 503
    assert "remove-node" not in problems(brokers, "n1")

    brokers.start("n3")
    submit(brokers)
    with Client(brokers.addresses, timeout=DEADLINE_S) as client:
        assert client.get_task(task_id).status == "pending"


def test_two_nodes_that_may_form_a_cluster_advise_no_removal_of_the_third(tmp_path, stack):
    sections = {"raft": {"form_with_all": False}}
    brokers = define_cluster(tmp_path, stack, election_ms=SHORT_ELECTION_MS, sections=lambda _: sections)
    brokers.start("n1")
    brokers.start("n2")

    submit(brokers)

    wait_for_problem(brokers, "n1", "n3 is unreachable and may hold data")
    assert "remove-node n3" not in problems(brokers, "n1")


def test_a_frozen_node_is_replaced_under_its_name(tmp_path, stack):
    network = stack.enter_context(closing(Direct(NAMES, rest=True)))
    brokers = start_cluster(tmp_path, stack, network=network, election_ms=SHORT_ELECTION_MS)
    name = brokers.followers()[0]
    elsewhere = stack.enter_context(closing(Direct([name], rest=True)))
    plan = SimpleNamespace(address_of=lambda node: (elsewhere if node == name else network).address_of(node))
    new = define_cluster(tmp_path / "elsewhere", stack, network=plan, election_ms=SHORT_ELECTION_MS)

    new.start(name).wait_for_event("refused_by_peer")
    task_id = submit(brokers)
    until_held(brokers, name, task_id)
    assert new.ask(name, "GET", f"/tasks/{task_id}?consistency=local")[0] != 200

    brokers.pause(name)
    until_held(new, name, task_id)


def test_a_node_from_an_old_disk_image_is_named_and_catches_up_when_it_is_needed(tmp_path, stack):
    brokers = start_cluster(tmp_path, stack)
    leader = brokers.wait_for_leader()
    old, other = brokers.followers()
    brokers.kill(old)
    shutil.copytree(brokers.data_dir(old), tmp_path / "image")
    brokers.restart(old)
    # The leader sends the second task only after the ack of the first.
    for _ in range(2):
        until_held(brokers, old, submit(brokers))
    brokers.kill(old)
    shutil.rmtree(brokers.data_dir(old))
    (tmp_path / "image").rename(brokers.data_dir(old))
    brokers.restart(old)

    wait_for_problem(brokers, leader, f"node {old} has lost entries")
    wait_for_problem(brokers, leader, "2 of 3 voters are up")
    assert Admin(brokers.address(leader)).run("health", "--strict").exit_code == 1

    brokers.kill(other)
    until_held(brokers, old, submit(brokers))
    assert "lost entries" not in problems(brokers, brokers.wait_for_leader())
