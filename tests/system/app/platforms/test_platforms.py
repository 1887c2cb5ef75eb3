"""Sending and the pytest fixtures work without what Windows and macOS lack."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from lab.processes import TCP_ONLY, broker_address
from tests.support.brokers import start_broker


@pytest.fixture(scope="module")
def address(tmp_path_factory):
    with start_broker(tmp_path_factory.mktemp("platforms"), *TCP_ONLY) as broker:
        yield broker_address(broker)


@pytest.mark.parametrize("platform", ["windows", "macos"])
def test_scenarios_pass_on_a_simulated_platform(address, platform):
    command = [sys.executable, "-P", Path(__file__).with_name("simulate.py"), platform]

    done = subprocess.run(
        command, env={**os.environ, "TQ_BROKER_ADDR": address}, capture_output=True, text=True, check=False
    )

    assert done.returncode == 0, done.stdout + done.stderr
