"""Real brokers with a disk that hangs, limps or returns corrupt data, or with a clock that jumps."""

import os
import shlex
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest

from lab import processes
from lab.corruption import corrupt_table, largest_table
from tests.faults.cluster.clocks import CLOUD_SECONDS, HUNG_SECONDS, Clocks
from tests.support.admin import Admin
from tests.support.brokers import NAMES, SHORT_ELECTION_MS, start_cluster
from tests.support.paths import ROOT
from tests.support.probes import Probes
from tests.support.waiting import DEADLINE_S, wait_until
from tq import Client
from tq.errors import StoreDamaged

DAY_S = 86_400


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


def start_single(directory, stack, clocks, *arguments):
    options = {"command": clocks.command("n1"), "env": clocks.env("n1")}
    broker = processes.start_broker(directory, "--grpc-port", "null", *arguments, **options)
    stack.callback(broker.kill)
    addresses = broker.wait_for_event("ready")["addresses"]
    client = stack.enter_context(Client(addresses["tcp"], timeout=DEADLINE_S))
    return SimpleNamespace(
        process=broker, client=client, probes=Probes(addresses["rest"]), admin=Admin(addresses["tcp"])
    )


@pytest.fixture
def clocks(tmp_path):
    clocks = Clocks(tmp_path, NAMES)
    for name in NAMES:
        clocks.delay_syncs(name, CLOUD_SECONDS)
    return clocks


@pytest.fixture
def single(tmp_path, stack, clocks):
    return start_single(tmp_path, stack, clocks)


@pytest.fixture
def cluster(tmp_path, stack, clocks):
    brokers = start_cluster(
        tmp_path, stack, election_ms=SHORT_ELECTION_MS, env=clocks.env, command=clocks.command
    )
    client = stack.enter_context(Client(brokers.addresses, timeout=DEADLINE_S))
    return SimpleNamespace(
        brokers=brokers, client=client, probes=lambda name: Probes(brokers.api_address(name, "rest"))
    )


def waiting_tasks(client):
    """Large enough to be the largest table, and to be read from the disk."""
    payloads = [os.urandom(50_000) for _ in range(8)]
    return {client.submit_task("t", payload, delay="1d"): payload for payload in payloads}


def test_an_idle_broker_whose_disk_hangs_says_so_until_it_recovers(single, clocks):
    clocks.delay_syncs("n1", HUNG_SECONDS)

    single.probes.wait_for_problem("this node's disk has not completed a write")
    assert [single.probes.get(path).status_code for path in ("/readyz", "/livez")] == [503, 200]
    assert single.probes.metric("tq_disk_sync_wait_seconds") >= 2
    assert single.admin.run("health").exit_code == 1
    single.process.wait_for_event("disk_late")

    clocks.delay_syncs("n1", 0)
    single.client.submit_task("t")
    single.probes.wait_until_healthy()


def test_corrupt_data_is_reported_and_no_backup_of_it_succeeds(single, tmp_path):
    waiting_tasks(single.client)
    single.client.backup(str(tmp_path / "good"))
    corrupt_table(tmp_path / "data" / largest_table(tmp_path / "good"))

    with pytest.raises(StoreDamaged, match="takes no backup"):
        single.client.backup(str(tmp_path / "bad"))

    assert not (tmp_path / "bad").exists()
    single.probes.wait_for_problem("has read corrupt data")
    assert single.probes.metric("tq_store_corrupt") == 1
    single.process.wait_for_event("data_corrupt")


def test_a_brief_jump_of_the_clock_is_reported_and_changes_nothing(single, clocks):
    delayed = single.client.submit_task("t", delay="1h")
    clocks.step("n1", DAY_S)

    single.probes.wait_for_problem("clock has jumped 86,400 s ahead")
    assert single.probes.metric("tq_clock_error_seconds") == pytest.approx(DAY_S, abs=60)
    during = single.client.submit_task("t", expires_at=datetime.now(UTC) + timedelta(minutes=30))
    clocks.step("n1", 0)
    single.probes.wait_until_healthy()

    assert [single.client.get_task(each).status for each in (delayed, during)] == ["scheduled", "pending"]


def test_the_manual_brings_back_a_broker_whose_time_is_ahead(tmp_path, stack, clocks):
    url = (tmp_path / "backup").as_uri()
    broker = start_single(tmp_path, stack, clocks, "--backup-dir", url)
    broker.process.wait_for_event("backed_up")
    before = broker.client.submit_task("t", delay="1h")
    broker.process.stop()
    until = datetime.now(UTC).isoformat()
    clocks.step("n1", DAY_S)
    broker = start_single(tmp_path, stack, clocks, "--backup-dir", url)
    since = broker.client.submit_task("t")
    clocks.step("n1", 0)
    broker.probes.wait_for_problem("ahead of the clock")
    broker.process.stop()

    section = (
        (ROOT / "docs/operations/troubleshooting.md")
        .read_text()
        .partition("## The broker's time is wrong")[2]
    )
    script = section.partition("```sh\n")[2].partition("```")[0]
    values = {"/var/lib/tq": tmp_path / "data", "s3://bucket/backups": url, "2030-01-31T09:30:00Z": until}
    for example, value in values.items():
        script = script.replace(example, str(value))
    for program, *arguments in map(shlex.split, script.splitlines()):
        if program == "mv":
            os.rename(*arguments)
        elif program == "systemctl":
            broker = start_single(tmp_path, stack, clocks, "--backup-dir", url)
        else:
            broker.admin.document(*arguments)

    assert broker.probes.problems() == []
    assert [broker.client.get_task(each).status for each in (before, since)] == ["scheduled", "pending"]


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_every_node_names_a_disk_that_hangs_and_writes_go_on(role, cluster, clocks):
    brokers = cluster.brokers
    hung = brokers.wait_for_leader() if role == "leader" else brokers.followers()[0]
    others = [name for name in NAMES if name != hung]
    clocks.delay_syncs(hung, HUNG_SECONDS)

    cluster.client.submit_task("t")

    cluster.probes(hung).wait_for_problem("this node's disk has not completed a write")
    assert cluster.probes(hung).get("/readyz").status_code == 503
    for name in others:
        cluster.probes(name).wait_for_problem(f"the disk of node {hung} is not responding; 2 of 3 voters")
    assert brokers.wait_for_role(others[0], hung, "stalled")
    assert brokers.ask(hung, "POST", "/tasks", {"task_type": "t"})[0] == 201
    assert not any("no leader" in each for each in cluster.probes(hung).problems())

    clocks.delay_syncs(hung, 0)
    for name in NAMES:
        cluster.probes(name).wait_until_healthy()


def test_a_limping_leader_hands_over(cluster, clocks):
    brokers = cluster.brokers
    limping = brokers.wait_for_leader()
    clocks.delay_syncs(limping, 0.65)

    wait_until(lambda: cluster.client.submit_task("t") and brokers.leader() not in ("", limping))

    cluster.probes(limping).wait_for_problem("this node's disk takes over")
    assert cluster.probes(limping).metric("tq_disk_slow") == 1
    cluster.probes(brokers.wait_for_leader()).wait_for_problem(f"the disk of node {limping} is slow")


def test_a_leader_that_reads_corrupt_data_hands_over_and_resyncs(cluster, tmp_path):
    brokers = cluster.brokers
    corrupt, tasks = brokers.wait_for_leader(), waiting_tasks(cluster.client)
    with Client(brokers.address(corrupt), timeout=DEADLINE_S) as client:
        client.backup(str(tmp_path / "backup"))
    corrupt_table(brokers.data_dir(corrupt) / largest_table(tmp_path / "backup"))

    assert {each: cluster.client.get_task(each, with_payload=True).payload for each in tasks} == tasks

    for event in ("data_corrupt", "needs_repair"):
        brokers.processes[corrupt].wait_for_event(event)
    brokers.wait_for_role(brokers.wait_for_leader(), corrupt, "follower")
