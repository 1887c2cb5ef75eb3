"""The manual's procedure for turning a standalone broker into a cluster, under load."""

import re
import shlex
import shutil
from contextlib import ExitStack

import pytest

from lab.processes import TCP_ONLY, broker_address
from tests.support.admin import Admin
from tests.support.brokers import NAMES, define_cluster, start_broker
from tests.support.waiting import DEADLINE_S
from tests.system.broker.replication import manual
from tests.system.broker.replication.ledger import Ledger
from tq import Client


def convert(source, target):
    (command,) = re.findall(
        r"^tq-admin (.*)", manual.section("operations/cluster.md", "Turn one broker into three"), re.M
    )
    paths = {"/var/lib/tq.single": str(source), "/var/lib/tq": str(target)}
    assert set(paths) < set(shlex.split(command))
    return Admin().run(*(paths.get(word, word) for word in shlex.split(command)))


def contents(directory):
    """Without the lock file, which names the last process that held it."""
    files = (path for path in directory.rglob("*") if path.is_file() and path != directory / "LOCK")
    return {path: path.read_bytes() for path in files}


@pytest.mark.parametrize("ending", ["stop", "kill"])
def test_one_broker_becomes_three_with_every_acknowledged_task(tmp_path, ending):
    source = tmp_path / "single" / "data"
    with ExitStack() as stack:
        brokers = define_cluster(tmp_path, stack)
        single = stack.enter_context(start_broker(source.parent, *TCP_ONLY))
        ledger = Ledger(tmp_path / "ledger", stack, f"{broker_address(single)},{brokers.addresses}")
        ledger.start("load")
        with Client(broker_address(single), timeout=DEADLINE_S) as client:
            waiting = client.submit_task("unserved", b"kept", queue="unserved")

        refused = convert(source, brokers.data_dir("n1"))
        assert refused.exit_code == 1
        assert f"is in use by process {single.pid}; stop it" in refused.errors
        ledger.wait_for_progress()

        getattr(single, ending)()
        for name in NAMES:
            copy = shutil.copytree(source, brokers.home(name) / "single")
            before = contents(copy)
            done = convert(copy, brokers.data_dir(name))
            assert done.exit_code == 0, done.errors
            assert contents(copy) == before
        for name in NAMES:
            brokers.start(name)
        for name in NAMES:
            brokers.ready(name)
        ledger.wait_for_progress()

        brokers.stop(brokers.wait_for_leader())  # the other two have everything as well
        client = stack.enter_context(Client(brokers.addresses, timeout=DEADLINE_S))
        ledger.finish(client)
        assert client.get_task(waiting, with_payload=True).payload == b"kept"
