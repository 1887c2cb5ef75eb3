"""The TypeScript SDK's own tests on the oldest Node that it supports, the newest LTS and the newest."""

import os

import pytest

from lab.builds import cache_directory, run
from lab.processes import broker_address
from tests.conformance.node import PACKAGE, path_with_broker
from tests.support.brokers import start_broker

VERSIONS = (20, 24, 26)


def install_node(version):
    """Return the directory of its programs."""
    prefix = cache_directory() / f"node-{version}"
    if not (prefix / "bin" / "node").exists():
        channel = ("--override-channels", "--channel", "conda-forge")
        run("micromamba", "create", "--yes", "--prefix", prefix, *channel, f"nodejs={version}")
    return prefix / "bin"


@pytest.mark.parametrize("version", VERSIONS)
def test_npm_test_passes(version, tmp_path):
    programs = install_node(version)
    with start_broker(tmp_path, "--grpc-port", "null") as broker:
        env = {
            "PATH": f"{programs}{os.pathsep}{path_with_broker()}",
            "TQ_BROKER_ADDR": broker_address(broker),
        }
        assert run("node", "--version", env=env).startswith(f"v{version}.")

        report = run(programs / "npm", "test", directory=PACKAGE, env=env)

    assert " pass 0\n" not in report
