"""Real programs with TLS and default settings while the leader is lost. `scenarios.py` has the steps."""

import pytest

from lab import network_namespaces
from lab.processes import Process
from tests.support.paths import ROOT

SECONDS_MAX = 600

pytestmark = pytest.mark.timeout(SECONDS_MAX + 60)


@pytest.fixture
def run_scenario(tmp_path, linux):
    if not network_namespaces.possible():
        pytest.skip("needs root, for network namespaces")

    def run(name):
        command = network_namespaces.command("tests.faults.hosts.scenarios", [name, str(tmp_path)])
        scenario = Process(command, log_path=tmp_path / "log", directory=ROOT)
        try:
            return scenario.wait(SECONDS_MAX), scenario.log_tail()
        finally:
            scenario.kill()

    return run


def test_senders_and_workers_with_one_address_leave_a_vanished_leader_and_lose_no_send(run_scenario):
    code, log = run_scenario("one_address")

    assert code == 0, log


def test_old_and_new_clients_lose_no_send_to_frozen_and_killed_leaders_of_old_and_new_nodes(run_scenario):
    code, log = run_scenario("mixed_releases")

    assert code == 0, log
