"""Namespaces and the releases from before them."""

import subprocess

import pytest

from lab.processes import TCP_ONLY, broker_address
from tests.integration.client.driver import FLAVOURS, ClientDriver
from tests.support.brokers import start_broker
from tests.support.release import extract_release
from tests.support.waiting import DEADLINE_S
from tq import Client, Unsupported

SUBMIT = "import sys, tq; print(tq.Client(sys.argv[1], api_key=sys.argv[2]).submit_task('old', delay='1d'))"


@pytest.fixture(scope="module", params=["0.1.0", "0.2.0"])
def release(request, tmp_path_factory):
    return extract_release(tmp_path_factory.mktemp("release"), request.param)


def test_a_client_that_names_a_namespace_writes_nothing_to_a_released_broker(release, tmp_path):
    with start_broker(tmp_path, *TCP_ONLY, command=release.command("tq.broker")) as broker:
        address = broker_address(broker)
        for flavour in FLAVOURS:
            with (
                ClientDriver(flavour, f"tq://{address}/shop") as client,
                pytest.raises(Unsupported, match="'shop'"),
            ):
                client.submit_task("t")
        with Client(address) as client:
            assert (client.namespace(), client.list_tasks().total) == ("default", 0)


def test_a_bound_key_moves_a_released_client_to_its_namespace(release, cluster):
    command = [*release.python, "-c", SUBMIT, cluster.hosts, cluster.keys["producer", "shop"]]
    task_id = subprocess.check_output(command, text=True, timeout=DEADLINE_S).strip()
    with cluster.client("shop") as client:
        assert client.get_task(task_id).task_type == "old"
