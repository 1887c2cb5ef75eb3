"""The bodies of the tests in `test_failover.py`. Each runs in namespaces of its own: `NAME DIRECTORY`."""

import sys
import time
from contextlib import ExitStack
from itertools import product
from pathlib import Path

from lab.hosts import senders, workers
from lab.hosts.progress import wait_for_success
from lab.hosts.senders import Sender, build_release
from lab.hosts.site import ONE_ADDRESS, Site
from lab.hosts.workers import Worker
from tests.faults.hosts.stored_sends import check_senders
from tests.support.paths import ROOT
from tests.support.release import LAST_RELEASE, RELEASES

WORK_S = 300


def one_address(directory, stack):
    site = Site(directory, stack, 3, ROOT)
    site.make_leader(site.hosts[0])
    sending = [Sender(site, ROOT, kind, "steady", form) for kind, form in product(senders.KINDS, ONE_ADDRESS)]
    working = [Worker(site, ROOT, kind, form) for kind, form in product(workers.KINDS, ONE_ADDRESS)]
    programs = [*sending, *working]
    for worker in working:
        worker.schedule(WORK_S, every_s=0.25)
    wait_for_success(programs, time.time())

    lost = site.brokers.wait_for_leader()
    with site.network.vanished([lost]):
        site.brokers.kill(lost)
        site.brokers.wait_for_leader()
        wait_for_success(programs, time.time())
        assert not (violations := check_senders(site, sending)), violations


def mixed_releases(directory, stack):
    """The nodes are upgraded one by one. With both versions present, a leader of each version is lost."""
    old = {LAST_RELEASE: build_release(RELEASES[LAST_RELEASE], directory / LAST_RELEASE)}
    site = Site(directory, stack, 3, old[LAST_RELEASE])
    first, second, third = site.hosts
    sending = [
        Sender(site, tree, kind, "steady", label=f"{version}-")
        for (version, tree), kind in product((old | {"tree": ROOT}).items(), ("blocking", "async", "node"))
    ]
    # Each returns upgraded, so the leaders are: old among old, new among old, old among both, old among
    # new, and new among new.
    for host in (first, first, second, third, first):
        _lead(site, host, sending)
        site.brokers.pause(host)
        _wait_for_successor(site, sending)
        site.brokers.resume(host)

        _lead(site, host, sending)
        site.brokers.kill(host)
        _wait_for_successor(site, sending)
        site.trees[host] = ROOT
        site.brokers.restart(host)
    assert not (violations := check_senders(site, sending)), violations


def _lead(site, host, sending):
    site.make_leader(host)
    wait_for_success(sending, time.time())


def _wait_for_successor(site, sending):
    site.brokers.wait_for_leader()
    wait_for_success(sending, time.time())


if __name__ == "__main__":
    with ExitStack() as exit_stack:
        globals()[sys.argv[1]](Path(sys.argv[2]), exit_stack)
