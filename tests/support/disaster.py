"""Loses a whole cluster under load, and restores it from its continuous backup."""

import json
import re
import shutil
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from threading import Event
from urllib.request import urlopen

from lab.processes import program, start_worker
from tests.support.admin import Admin
from tests.support.brokers import NAMES, SHORT_ELECTION_MS, define_cluster
from tests.support.release import LAST_RELEASE, extract_release
from tests.support.waiting import DEADLINE_S, wait_until
from tq import Client, Task
from tq.broker.machine.versions import SUPPORTED_VERSION
from tq.broker.offline.digests import digest_directory
from tq.broker.tables import Table
from tq.version import FLOOR_VERSION

CURRENT = (program("tq-broker"),)
BATCHES_MAX = 10_000
STILL_S = 1.0
KILLS_MAX = 4


@contextmanager
def _load(addresses, acknowledged):
    """Add tasks to `acknowledged`, with their payloads, until the block ends."""
    stop = Event()

    def submit():
        with Client(addresses, timeout=DEADLINE_S) as client:
            for _ in range(BATCHES_MAX):
                payloads = [b"%d" % (len(acknowledged) + number) for number in range(3)]
                task_ids = client.submit_tasks([Task("echo", payload) for payload in payloads])
                acknowledged.update(zip(task_ids, payloads, strict=True))
                if stop.wait(0.15):
                    return

    with ThreadPoolExecutor(1) as pool:
        submitting = pool.submit(submit)
        try:
            yield
        finally:
            stop.set()
            submitting.result()


def _admin(env, *arguments):
    done = Admin().run(*arguments, "--format", "json", **env)
    assert (done.exit_code, done.errors) == (0, "")
    return json.loads(done.out)


def _events(brokers, name):
    logs = (brokers.home(node) / "log" for node in NAMES)
    return sum(log.read_text().count(f'"{name}"') for log in logs)


def lose_and_restore(directory, url, env, outage, *, upgrades):
    """Upgrade if asked to, fail over, and have an outage of the store; then lose every node.

    env: the variables that a program needs for the store. outage(brokers): a context manager.
    """
    backup = {"backup": {"directory": url, "log_interval_seconds": 0.5}}
    sections = {} if upgrades else backup
    acknowledged = {}
    with ExitStack() as stack:
        brokers = define_cluster(
            directory, stack, election_ms=SHORT_ELECTION_MS, env=lambda _: env, sections=lambda _: sections
        )
        old = extract_release(directory / "release", LAST_RELEASE).command("tq.broker")
        for name in NAMES:
            brokers.start(name, old if upgrades else CURRENT)
        brokers.processes["n1"].wait_for_event("cluster_version_raised")
        worker = stack.enter_context(start_worker(directory, brokers.addresses))
        with _load(brokers.addresses, acknowledged):
            if upgrades:
                sections.update(backup)
                _upgrade(brokers, acknowledged)
            _fail_over_and_interrupt(brokers, acknowledged, outage)
        worker.stop()
        replica = _kill_when_backed_up(brokers, directory, url, env)

        assert _events(brokers, "backup_gap") == 0
        assert len(_admin(env, "backups", url)["periods"]) == 1
        for name in NAMES:
            shutil.rmtree(brokers.data_dir(name))
            _admin(env, "restore", url, "--cluster", f"--data-dir={brokers.data_dir(name)}")
        (restored,) = {_comparable(digest_directory(brokers.data_dir(name))) for name in NAMES}
        assert restored == _comparable(replica)

        for name in NAMES:
            brokers.start(name)
        stack.enter_context(start_worker(directory, brokers.addresses))
        with Client(brokers.addresses, timeout=DEADLINE_S) as client:
            results = client.wait_for_results(list(acknowledged), timeout=DEADLINE_S)
        assert results == list(acknowledged.values())
        wait_until(lambda: _admin(env, "backups", url)["periods"][-1]["generation"] == 2, every=0.5)


def _comparable(digest):
    """A restore raises the index, which is in the table `meta`. No worker is connected, so no lease ends."""
    return frozenset(each for each in digest.tables.items() if each[0] != Table.META.value)


def _wait_for_writes(acknowledged):
    target = len(acknowledged) + 30
    wait_until(lambda: len(acknowledged) >= target, every=0.05)


def _upgrade(brokers, acknowledged):
    for name in NAMES:
        brokers.stop(name)
        brokers.restart(
            name, (*CURRENT, "--max-cluster-version", str(FLOOR_VERSION)) if name == "n1" else CURRENT
        )
        _wait_for_writes(acknowledged)
    wait_until(lambda: _events(brokers, "backed_up"), every=0.1)  # at the old cluster version
    brokers.stop("n1")
    brokers.restart("n1")
    wait_until(lambda: brokers.members("n1")["n1"]["cluster_version"] == SUPPORTED_VERSION, every=0.1)


def _fail_over_and_interrupt(brokers, acknowledged, outage):
    wait_until(lambda: _events(brokers, "backed_up"), every=0.1)
    with outage(brokers):
        _wait_for_writes(acknowledged)
        leader = brokers.wait_for_leader()
        brokers.kill(leader)
        _wait_for_writes(acknowledged)
        brokers.restart(leader)
        for name in NAMES:
            wait_until(
                lambda name=name: "are in no backup" in str(brokers.ask(name, "GET", "/health")), every=0.2
            )
    _wait_for_writes(acknowledged)


def _kill_when_backed_up(brokers, directory, url, env):
    """Return a node's digest at the backup's last entry. An idle leader may write one before the kill."""

    def applied():
        return {member["applied_index"] for member in brokers.members("n1").values()}

    def is_idle_and_backed_up():
        seen.append(applied())
        return len(seen) > 1 and len(seen[-1] | seen[-2]) == 1 and not _lag_s(brokers, "n1")

    for attempt in range(KILLS_MAX):
        seen = []
        wait_until(is_idle_and_backed_up, every=STILL_S)
        brokers.kill(*NAMES)
        index = _admin(env, "restore", url, f"--data-dir={directory}/rehearsal-{attempt}")["index"]
        if (replica := digest_directory(brokers.data_dir("n1"))).index == index:
            return replica
        for name in NAMES:
            brokers.start(name)
    raise AssertionError(f"the backup ends at {index}, and a node at {replica.index}")


def _lag_s(brokers, name):
    with urlopen(f"http://{brokers.api_address(name, 'rest')}/metrics", timeout=DEADLINE_S) as response:
        return float(re.search(rb"\ntq_backup_lag_seconds\S* (\S+)", response.read())[1])
