"""Short forms of `make chaos-hosts`. They share the machine, so they set no limit on a new client's time."""

import sys

import pytest

from lab import network_namespaces
from lab.processes import Process
from tests.support.paths import ROOT

SECONDS_MAX = 600
LONG = pytest.mark.long("hosts")


@pytest.mark.timeout(SECONDS_MAX + 60)
@pytest.mark.parametrize(
    "options",
    [
        "--minutes 0 --only first_hosts_vanish",
        pytest.param("--minutes 4 --nodes 3", marks=LONG),
        pytest.param("--minutes 4 --nodes 5", marks=LONG),
    ],
)
def test_no_send_fails_and_no_task_starts_twice_beside_a_quorum(options, tmp_path, linux):
    if not network_namespaces.possible():
        pytest.skip("needs root, for network namespaces")
    command = [sys.executable, "-m", "tests.faults.hosts", "--new-client-seconds", "inf", *options.split()]
    with Process(command, log_path=tmp_path / "log", directory=ROOT) as campaign:
        assert campaign.wait(SECONDS_MAX) == 0, campaign.log_path.read_text()
