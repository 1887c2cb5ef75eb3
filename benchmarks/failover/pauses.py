"""One turn: every kind of program, with every form of address, meets the same three faults.

A sender waits 0.05 s between calls, and a worker has a task due as often. A pause is the longest time between
two acknowledgements or two starts, so it includes that interval.

A node may delay only a call that arrives in the last milliseconds before it stops. Two crowds of
clients therefore join the others for the restarts, and their longest call counts as a pause.
"""

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from itertools import product
from pathlib import Path
from typing import NamedTuple

from lab.hosts import workers
from lab.hosts.progress import Program, longest_pause_s, wait_for_success
from lab.hosts.senders import PAUSES_S, Sender
from lab.hosts.site import FORMS, Site
from lab.hosts.workers import Worker

SENDERS = ("blocking", "async", "node")
WORK_S = 150
SETTLE_S = 1.0

Fault = Callable[[Site, str], AbstractContextManager[None]]


class Pause(NamedTuple):
    fault: str
    kind: str
    form: str
    seconds: float


def measure(site: Site, tree: Path) -> tuple[list[Pause], int]:
    """Return the pauses, and the number of failed sends. A REST call may fail, since nothing repeats it."""
    site.make_leader(site.hosts[0])
    working = [Worker(site, tree, kind, form) for kind, form in product(workers.KINDS, FORMS)]
    sending = [Sender(site, tree, kind, "steady", form) for kind, form in product(SENDERS, FORMS)]
    programs: list[Program] = [*working, *sending, Sender(site, tree, "rest", "steady")]
    wait_for_success(sending, time.time())
    for worker in working:
        worker.schedule(WORK_S, every_s=PAUSES_S["steady"])
    crowds = [Sender(site, tree, kind, "crowd") for kind in ("blocking", "node")]
    _settle(crowds)
    began_s = time.time()
    pauses = _meet(site, programs, "restarted", _restarted)
    for crowd in crowds:
        crowd.stop()
        longest_s = max(each.ended_s - each.began_s for each in crowd.sends(began_s))
        pauses.append(Pause("restarted", crowd.kind, crowd.form, longest_s))
    pauses += _meet(site, programs, "killed", _killed)
    pauses += _meet(site, programs, "vanished", _vanished)
    return pauses, sum(bool(send.error) for sender in (*sending, *crowds) for send in sender.sends())


def _meet(site: Site, programs: Sequence[Program], name: str, fault: Fault) -> list[Pause]:
    site.make_leader(site.hosts[0])
    _settle(programs)
    began_s = time.time()
    with fault(site, site.hosts[0]):
        site.brokers.wait_for_leader()
        wait_for_success(programs, time.time() + SETTLE_S)
        return [Pause(name, each.kind, each.form, longest_pause_s(each, began_s)) for each in programs]


def _settle(programs: Sequence[Program]) -> None:
    wait_for_success(programs, time.time())
    wait_for_success(programs, time.time() + SETTLE_S)


@contextmanager
def _restarted(site: Site, _leader: str) -> Iterator[None]:
    """Each node leads when it is stopped."""
    for host in site.hosts:
        site.make_leader(host)
        site.brokers.stop(host)
        site.brokers.restart(host)
    yield


@contextmanager
def _killed(site: Site, leader: str) -> Iterator[None]:
    site.brokers.kill(leader)
    yield
    site.brokers.restart(leader)


@contextmanager
def _vanished(site: Site, leader: str) -> Iterator[None]:
    """It comes last, because the node does not return."""
    with site.network.vanished([leader]):
        site.brokers.kill(leader)
        yield
