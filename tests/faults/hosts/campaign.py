"""Injects one fault at a time beside a healthy quorum, and checks that the application notices none.

1. No send fails, unless a balancer picks an expired certificate. Each sender's tasks are stored once and in
   order.
2. Every sender, and `tq-admin`, gets through while the fault lasts.
3. Once there is a leader, vanished hosts delay a new client only briefly.
4. A long task on a healthy worker starts once.
"""

import signal
import subprocess
import time
from collections import Counter, defaultdict
from contextlib import contextmanager
from datetime import timedelta
from itertools import product
from pathlib import Path
from statistics import median

from lab.hosts.progress import wait_for_success
from lab.hosts.senders import KINDS, Sender, sdk_of
from lab.hosts.site import FORMS, python_of
from lab.processes import READY_SECONDS_MAX, wait_until
from tests.faults.hosts.stored_sends import check_senders

HERE = Path(__file__).parent
HABITS = ("busy", "new", "idle")
WORKERS = (
    *(("python", form) for form in FORMS),
    *(("node", "one-name"), ("node", "balanced"), ("celery", "listed")),
)
FAULT_S = 15
"""A fault lasts at least this long, and until every sender has made a whole call during it."""
FAULT_S_MAX = 90
ELECTION_S = 5
SETTLE_S = 3
"""Lets the programs connect to the leader, so that the fault hits their connections."""
CERTIFICATE_LIFETIME_S = 5


@contextmanager
def _vanished(site, hosts, leader):
    site.make_leader(leader)
    time.sleep(SETTLE_S)
    with site.network.vanished(hosts):
        yield


def first_hosts_vanish(site, rng):
    """The leader is among them."""
    return _vanished(site, site.hosts[: len(site.hosts) // 2], site.hosts[0])


def any_hosts_vanish(site, rng):
    return _vanished(site, rng.sample(site.hosts, len(site.hosts) // 2), rng.choice(site.hosts))


@contextmanager
def leader_is_killed(site, rng):
    leader = rng.choice(site.hosts)
    site.make_leader(leader)
    time.sleep(SETTLE_S)
    site.brokers.kill(leader)
    yield
    site.brokers.restart(leader)


@contextmanager
def name_server_stops(site, rng):
    """The leader restarts meanwhile, so that every program and peer must connect again."""
    leader = rng.choice(site.hosts)
    site.make_leader(leader)
    site.name_servers[0].send(signal.SIGSTOP)
    site.brokers.stop(leader)
    site.brokers.restart(leader)
    yield
    site.make_leader(leader)
    site.name_servers[0].send(signal.SIGCONT)


@contextmanager
def certificate_expires(site, rng):
    """It is that of the first node, which leads."""
    site.make_leader(site.hosts[0])
    site.renew_certificate(site.hosts[0], timedelta(seconds=CERTIFICATE_LIFETIME_S))
    time.sleep(CERTIFICATE_LIFETIME_S)
    yield
    site.renew_certificate(site.hosts[0])


VANISHING = (first_hosts_vanish, any_hosts_vanish)
FAULTS = {
    each.__name__: each for each in (*VANISHING, leader_is_killed, name_server_stops, certificate_expires)
}


class Campaign:
    """`tree` has the SDKs of the senders and workers. `new_client_s` is the limit of the third rule."""

    def __init__(self, site, tree, new_client_s):
        self._site = site
        self._tree = tree
        self._new_client_s = new_client_s
        self.violations = []
        self.faults = Counter()
        self.longest_s = defaultdict(float)
        """(sender, fault) -> its longest call"""
        self.senders = [
            Sender(site, tree, kind, habit, form) for form, kind, habit in product(FORMS, KINDS, HABITS)
        ]
        self._workers = {}
        for kind, form in WORKERS:
            self._start_long_task(kind, form)
        wait_until(
            lambda: all(map(self._starts, self._workers)) and all(each.sends() for each in self.senders),
            READY_SECONDS_MAX,
            what=lambda: "\n".join(each.log_tail() for each in self._workers.values()),
            every=0.2,
        )

    def inject(self, name, rng):
        self.faults[name] += 1
        if FAULTS[name] is certificate_expires:
            # A call that an earlier fault has delayed could outlast the handover and the certificate.
            wait_for_success(self.senders, time.time())
        before_s = time.time()
        with FAULTS[name](self._site, rng):
            began_s = time.time()
            self._check_admin(name)
            time.sleep(max(began_s + FAULT_S - time.time(), 0))
            while self._stuck(began_s) and time.time() < began_s + FAULT_S_MAX:
                time.sleep(0.5)
            self.violations += [f"{name}: no call of {each} ended" for each in self._stuck(began_s)]
        for sender in self.senders:
            key = sender.name, name
            self.longest_s[key] = max(self.longest_s[key], *_durations_s(sender.sends(before_s)))
            # A dead host delays every new client alike, whereas a busy machine delays only a few.
            took_s = median(_durations_s(sender.sends(began_s + ELECTION_S)))
            if FAULTS[name] in VANISHING and sender.habit == "new" and took_s > self._new_client_s:
                self.violations.append(f"{name}: {sender.name} needed {took_s:.1f} s")

    def verify(self):
        """Stop the senders, check the whole campaign, and return the number of acknowledged tasks."""
        self._site.make_leader(self._site.hosts[-1])
        self.violations += check_senders(self._site, self.senders)
        with self._site.operator() as operator:
            queues = {each.queue: each for each in operator.stats().queues}
        for name, worker in self._workers.items():
            if self._starts(name) != 1:
                self.violations.append(f"the task of {name} started {self._starts(name)} times")
            elif not (worker.is_running and queues[name].in_progress):
                self.violations.append(f"{name} has lost its task\n{worker.log_tail()}")
        return sum(len(each.successes_s()) for each in self.senders)

    def _stuck(self, since_s):
        return [each.name for each in self.senders if not each.sends(since_s)]

    def _check_admin(self, fault):
        command = [*python_of(self._tree), "-m", "tq.admin.main", "stats"]
        env = self._site.env("operator")
        ended = subprocess.run(
            command, env=env, capture_output=True, text=True, timeout=FAULT_S_MAX, check=False
        )
        if ended.returncode:
            self.violations.append(f"{fault}: {ended.stderr.strip()}")

    def _start_long_task(self, kind, form):
        site = self._site
        name = f"{kind}-worker-{form}"
        own = {"QUEUE": name, "STARTS": str(site.directory / f"{name}.starts")}
        python = python_of(f"{self._tree}:{HERE}")
        celery = (*python, "-m", "celery", "--app", "long_task:celery")
        commands = {
            "python": (*python, "-m", "tq.worker.main", "long_task:app", "--queues", name),
            "node": ("node", HERE / "long_task.mjs", sdk_of(self._tree)),
            "celery": (*celery, "worker", "--queues", name, "--concurrency", "2"),
        }
        env = site.env("worker", form) | own
        self._workers[name] = site.start(name, *commands[kind], env=env)
        if kind == "celery":
            site.start(f"{name}-call", *celery, "call", "long", "--queue", name, env=site.env("app") | own)
        else:
            with site.operator() as operator:
                operator.submit_task("long", b"{}", queue=name, timeout="3h")

    def _starts(self, worker):
        path = self._site.directory / f"{worker}.starts"
        return path.read_text().count("started") if path.exists() else 0


def _durations_s(sends):
    return [each.ended_s - each.began_s for each in sends] or [0.0]
