"""Three real nodes, of which one cannot flush or cannot write to its store."""

import os
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from lab.processes import start_worker
from tests.support.brokers import start_cluster
from tests.support.paths import ROOT
from tests.support.probes import Probes
from tests.support.waiting import DEADLINE_S, wait_until
from tq import Client
from tq.broker.admission.disk_reserve import DiskReserve
from tq.broker.backpressure import FULL_BYTES

MIB = 1024**2
PAYLOAD = os.urandom(4 * MIB)
APP = """
import pathlib, tq
from tests.support.waiting import wait_until

app = tq.App()

@app.handler("long")
def long(payload):
    wait_until(pathlib.Path(__file__).with_name("done").exists, timeout=600)
    return b""
"""


@pytest.fixture
def brokers(tmp_path):
    with ExitStack() as stack:
        yield start_cluster(
            tmp_path,
            stack,
            command=lambda _: [sys.executable, "-m", "tests.faults.storage.lagging_broker"],
            env=lambda name: {"LAGGING_HOME": str(tmp_path / name), "PYTHONPATH": str(ROOT)},
        )


def send_large(addresses, count):
    with Client(addresses, timeout=DEADLINE_S) as client:
        return [client.submit_task("large", PAYLOAD, queue="unserved") for _ in range(count)]


@pytest.fixture
def worker(brokers, tmp_path):
    (tmp_path / "jobs.py").write_text(APP)
    flags = ("--heartbeat-interval", "4")
    env = {"PYTHONPATH": os.pathsep.join(map(str, (tmp_path, ROOT)))}
    with start_worker(tmp_path, brokers.addresses, "jobs:app", *flags, env=env) as process:
        yield process


def test_a_leader_that_cannot_flush_serves_small_requests_and_keeps_leases_and_then_hands_over(
    brokers, worker, tmp_path
):
    stalled = brokers.wait_for_leader()
    probes = Probes(brokers.api_address(stalled, "rest"))
    with Client(brokers.addresses, timeout=DEADLINE_S) as client, ThreadPoolExecutor(1) as sender:
        running = client.submit_task("long")
        wait_until(lambda: client.get_task(running).status == "in_progress", what=worker.log_tail)
        token = client.get_task(running).view.token
        (brokers.home(stalled) / "stalled").touch()
        large = sender.submit(send_large, brokers.addresses, 16)
        wait_until(lambda: probes.metric("tq_write_stall_seconds_total") > 0.5, every=0.1)
        for _ in range(20):
            client.submit_task("small")
        assert (brokers.leader(), large.done()) == (stalled, False)

        wait_until(lambda: client.submit_task("small") and large.done(), every=0.1)
        assert brokers.leader() != stalled
        brokers.processes[stalled].wait_for_event("disk_slow")
        assert all(client.get_task(each, with_payload=True).payload == PAYLOAD for each in large.result())

        assert client.get_task(running).view.token == token
        (tmp_path / "done").touch()
        assert client.wait_for_tasks([running], DEADLINE_S)[0].succeeded


def test_a_follower_whose_store_hangs_bounds_its_backlog_and_catches_up_after_a_kill(brokers):
    hung, leader = brokers.followers()[0], brokers.wait_for_leader()
    (brokers.home(hung) / "hung").touch()
    send_large(brokers.addresses, 3 * FULL_BYTES // 2 // len(PAYLOAD))
    probes = Probes(brokers.api_address(hung, "rest"))
    probes.wait_for_problem("this node's disk")
    assert FULL_BYTES <= probes.metric("tq_store_backlog_bytes") <= FULL_BYTES + 4 * len(PAYLOAD)

    brokers.kill(hung)
    (brokers.home(hung) / "hung").unlink()
    brokers.restart(hung)
    applied = brokers.members(leader)[leader]["applied_index"]
    wait_until(lambda: brokers.members(hung)[hung]["applied_index"] >= applied, every=0.1)


def test_the_disk_reserve_counts_the_rows_that_the_store_has_yet_to_write(tmp_path):
    reserve = DiskReserve(str(tmp_path), 1, lambda: 0, None)
    assert reserve.refuse_new_data() is None
    reserve.backlog_bytes = lambda: reserve.free_bytes // 2 + 1
    assert "disk space is low" in reserve.refuse_new_data().text
