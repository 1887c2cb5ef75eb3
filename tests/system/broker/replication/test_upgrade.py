"""A rolling upgrade from the last release, rollbacks and divergence, with real broker processes."""

import sys
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from threading import Event

import pytest

from lab.cluster import Brokers
from lab.processes import program, start_worker
from tests.support.brokers import NAMES, define_cluster, start_cluster
from tests.support.release import LAST_RELEASE, extract_release
from tests.support.waiting import DEADLINE_S, wait_until
from tq import Client, Task
from tq.broker.machine.versions import SUPPORTED_VERSION
from tq.version import FLOOR_VERSION, VERSION

BATCHES_MAX = 5_000
CURRENT = (program("tq-broker"),)
DIFFERENT_RULE = (
    sys.executable,
    "-c",
    "import runpy, tq.model.task, tq.broker.machine.finalize as rules;"
    "rules.DEAD_LETTER = tq.model.task.CANCELLED; runpy.run_module('tq.broker', run_name='__main__')",
)
"""A broker that cancels the dependents of a failed task instead of dead-lettering them."""

pytestmark = pytest.mark.timeout(400)


@contextmanager
def steady_load(brokers: Brokers) -> Iterator[dict[str, bytes]]:
    """Submit echo tasks until the block ends. Yields the acknowledged payloads by task id."""
    acknowledged, stop = {}, Event()

    def submit() -> None:
        with Client(brokers.addresses, timeout=DEADLINE_S) as client:
            for batch in range(BATCHES_MAX):
                payloads = [b"%d.%d" % (batch, number) for number in range(4)]
                ids = client.submit_tasks([Task("echo", payload) for payload in payloads])
                acknowledged.update(zip(ids, payloads, strict=True))
                if stop.wait(0.15):
                    return

    with ThreadPoolExecutor(1) as pool:
        submitting = pool.submit(submit)
        try:
            yield acknowledged
        finally:
            stop.set()
            submitting.result()


def replace(brokers: Brokers, name: str, command: Sequence[str]) -> None:
    """Restart a node with another program, and make it the leader once it has caught up."""
    brokers.stop(name)
    brokers.restart(name, command)
    wait_until(
        lambda: brokers.ask(name, "POST", "/cluster/transfer", {"node_id": name})[1].get("leader") == name,
        every=0.2,
    )


def logged(brokers: Brokers, event: str) -> set[str]:
    return {
        name
        for name, broker in brokers.processes.items()
        if any(line.get("event") == event for line in broker.events())
    }


def test_rolling_upgrade_under_load_with_a_hold_and_a_rollback(tmp_path: Path) -> None:
    old = extract_release(tmp_path / "release", LAST_RELEASE).command("tq.broker")
    held = (*CURRENT, "--max-cluster-version", str(FLOOR_VERSION))
    with ExitStack() as stack:
        brokers = define_cluster(tmp_path, stack)
        for name in NAMES:
            brokers.start(name, old)
        brokers.wait_for_leader()
        client = stack.enter_context(Client(brokers.addresses, timeout=DEADLINE_S))
        stack.enter_context(start_worker(tmp_path, brokers.addresses))
        scheduled = client.submit_task("echo", b"early", delay="1d")

        def versions(field: str) -> set[object]:
            return {member.get(field) for member in brokers.members("n1").values()}

        wait_until(lambda: versions("cluster_version") == {FLOOR_VERSION}, every=0.2)
        with steady_load(brokers) as acknowledged:
            for name, command in (("n1", CURRENT), ("n2", held), ("n3", CURRENT), ("n2", old)):
                replace(brokers, name, command)
                # At least two seconds of writes: time enough for a wrong raise, and for a digest.
                target = len(acknowledged) + 60
                wait_until(lambda target=target: len(acknowledged) >= target)
                client.kv.put("leaders", field=str(target), value=name.encode())
                assert all(broker.is_running for broker in brokers.processes.values())
                assert not logged(brokers, "peer_refused")
                assert versions("cluster_version") <= {0, FLOOR_VERSION}  # 0: it has not replied
            replace(brokers, "n2", CURRENT)
            wait_until(lambda: versions("cluster_version") == {SUPPORTED_VERSION}, every=0.2)

        wait_until(lambda: versions("version") == {VERSION}, every=0.2)
        client.run_now(scheduled)
        acknowledged[scheduled] = b"early"
        assert client.wait_for_results(list(acknowledged), timeout=DEADLINE_S) == list(acknowledged.values())
        assert client.kv.count("leaders") == 4
        assert not logged(brokers, "state_diverged")
        # Each node reports the new version at once, but acts on it only at its next poll.
        wait_until(lambda: all(map(brokers.has_newest_version, NAMES)))
        assert_cannot_return(brokers, old)


def assert_cannot_return(brokers: Brokers, old: Sequence[str]) -> None:
    """Once the cluster version has risen, the release neither opens the data nor joins with none."""
    brokers.processes["n3"].stop()
    too_old = brokers.start("n3", old)
    wait_until(lambda: not too_old.is_running)
    assert "written by a newer tq" in too_old.log_tail()

    brokers.data_dir("n3").rename(brokers.data_dir("n3").with_name("upgraded"))
    assert "upgrade n3" in str(brokers.start("n3", old).wait_for_event("refused_by_peer"))


def test_node_that_applies_a_different_rule_is_reported_in_health(tmp_path: Path) -> None:
    with ExitStack() as stack:
        brokers = start_cluster(
            tmp_path, stack, command=lambda name: DIFFERENT_RULE if name == "n3" else CURRENT
        )
        client = stack.enter_context(Client(brokers.addresses, timeout=DEADLINE_S))
        root = client.submit_task("root")
        client.submit_task("leaf", dependencies=[root])

        client.cancel_task(root)

        wait_until(lambda: logged(brokers, "state_diverged") == set(NAMES))
        with Client(brokers.address("n1")) as local:
            (problem,) = local.health().problems
        assert "differs from n3" in problem

        brokers.processes["n3"].stop()
        brokers.data_dir("n3").rename(tmp_path / "diverged")
        brokers.restart("n3", CURRENT)
        with Client(brokers.address("n1")) as local:
            wait_until(lambda: not local.health().problems, every=0.2)
