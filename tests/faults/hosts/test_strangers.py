"""Whom a broker without keys serves, on every port, from another network namespace. It needs root."""

import json
import subprocess

import pytest

from lab import network_namespaces
from tests.faults.hosts.strangers import REFUSED, SERVED
from tests.support.paths import ROOT

WAYS = ("tcp", "rest", "dashboard", "websocket", "grpc", "stackduck", "rest metrics", "metrics")
EXPECTED = {
    "bare": {"private 4": REFUSED, "public 4": REFUSED},
    "host 4": {"private 4": SERVED, "public 4": REFUSED},
    "host 6": {"private 6": SERVED, "public 6": REFUSED},
    "open 4": {"private 4": SERVED, "public 4": SERVED},
    "open 6": {"private 6": SERVED, "public 6": SERVED},
    "follower": {"private 4": SERVED, "public 4": REFUSED},
}


def test_each_port_serves_only_the_networks_that_the_settings_let_in(tmp_path):
    if not network_namespaces.possible():
        pytest.skip("needs root and network namespaces")

    command = network_namespaces.command("tests.faults.hosts.strangers", [str(tmp_path)])
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)

    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout) == {
        broker: {
            name: dict.fromkeys(WAYS, verdict) | {"probes": SERVED} for name, verdict in networks.items()
        }
        for broker, networks in EXPECTED.items()
    }
