"""Wine's server, and the broker that the tests share."""

import os
import subprocess

import pytest

from lab.processes import broker_address
from tests.system.windows.wine import HOME, RUN, Jobs, start_broker
from tq import Client


@pytest.fixture(scope="package", autouse=True)
def _wine():
    """Start Wine's services first, or they would inherit the output of a test's command and keep it open."""
    if not (HOME / ".installed").exists():
        pytest.skip("needs the environment that `make test-windows` installs")
    env = os.environ | {"WINEPREFIX": str(HOME / ".wine")}
    drive = HOME / ".wine/dosdevices/z:"  # see `scripts/windows.sh`
    drive.unlink(missing_ok=True)
    drive.symlink_to("/")
    quiet = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.DEVNULL)
    subprocess.run(["wineserver", "--wait"], env=env, check=True)  # for that of the installation
    subprocess.run(["wineserver", "--persistent"], env=env, check=True, **quiet)
    try:
        subprocess.run([RUN, "cmd", "/c", "exit"], check=True, start_new_session=True, **quiet)
        yield
    finally:
        subprocess.run(["wineserver", "--kill"], env=env, check=False)  # only the server of this prefix
        drive.unlink()


@pytest.fixture(scope="package")
def broker(tmp_path_factory):
    with start_broker(tmp_path_factory.mktemp("broker")) as started:
        broker_address(started)
        yield started


@pytest.fixture(scope="package")
def address(broker):
    return broker_address(broker)


@pytest.fixture(scope="package")
def client(address):
    with Client(address) as connected:
        yield connected


@pytest.fixture
def jobs(client, address, tmp_path):
    return Jobs(client, address, tmp_path)
