"""The tools and the broker that the tests share."""

import shutil

import pytest

from lab.builds import cache_directory
from lab.processes import start_worker
from tests.support.brokers import start_broker
from tests.support.paths import ROOT


@pytest.fixture(scope="session")
def copy_to_cache():
    """Return a function that mirrors a directory of the repository, so that builds leave no files in it."""

    def copy(name):
        ignored = shutil.ignore_patterns("node_modules", "target", "__pycache__")
        return shutil.copytree(ROOT / name, cache_directory() / name, ignore=ignored, dirs_exist_ok=True)

    return copy


@pytest.fixture(scope="module")
def rest_url(tmp_path_factory):
    """The REST address of a broker whose worker serves `add`."""
    directory = tmp_path_factory.mktemp("broker")
    with start_broker(directory) as broker:
        addresses = broker.wait_for_event("ready")["addresses"]
        with start_worker(directory, addresses["tcp"], "tests.interop.tasks:app", python_path=ROOT):
            yield f"http://{addresses['rest']}"
