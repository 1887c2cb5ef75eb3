"""Time the election after the leader's host vanishes, without and with a fleet that waits for a result.

The clients share the machine with the brokers. Their task is cancelled once there is a new leader, and the
fleet is back when each client has learned that.
Exits with 1 if an election of this tree beside the fleet needed more than one term.
"""

import argparse
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from statistics import median
from typing import NamedTuple

from benchmarks.failover.sides import TREE, measure_in_turns
from benchmarks.pages import table
from lab.hosts.site import Site, python_of
from lab.processes import READY_SECONDS_MAX, Process

MODULE = "benchmarks.failover.elections"
WAITERS = Path(__file__).with_name("waiters.py")
PROCESSES = 4
SETTLE_S = 2.0


class Election(NamedTuple):
    """The seconds from the fault to the new leader and to the fleet's return, and two counts until then."""

    leader_s: float
    back_s: float
    terms: int
    connections: int


def measure(site: Site, tree: Path, clients: int, losses: int) -> tuple[list[Election], list[Election]]:
    """Return the elections without the fleet, and those with it."""
    with site.operator() as operator:
        task_ids = [operator.submit_task("unserved") for _ in range(2 * losses)]
    alone = [_lose_leader(site, [], each) for each in task_ids[:losses]]
    fleet = []
    for number in range(PROCESSES):
        share = len(range(number, clients, PROCESSES))
        command = (*python_of(tree), str(WAITERS), str(share), *task_ids[losses:])
        fleet.append(site.start(f"waiters-{number}", *command, env=site.env("app")))
    return alone, [_lose_leader(site, fleet, each) for each in task_ids[losses:]]


def _lose_leader(site: Site, fleet: Sequence[Process], task_id: str) -> Election:
    brokers = site.brokers
    for process in fleet:
        process.wait_for_event(f"waiting {task_id}")
    lost = brokers.wait_for_leader()
    site.make_leader(lost)
    time.sleep(SETTLE_S)
    term = _highest_term(site)
    opened = _opened_connections()
    with site.network.vanished([lost]):
        began_s = time.monotonic()
        brokers.kill(lost)
        brokers.wait_for_leader()
        leader_s = time.monotonic() - began_s
        with site.operator() as operator:
            operator.cancel_task(task_id, call_timeout=READY_SECONDS_MAX)
        for process in fleet:
            process.wait_for_event(f"done {task_id}")
        back_s = time.monotonic() - began_s
        election = Election(leader_s, back_s, _highest_term(site) - term, _opened_connections() - opened)
    brokers.restart(lost)
    return election


def _highest_term(site: Site) -> int:
    site.brokers.roles.read()
    return max(role.term for role in site.brokers.roles.latest.values())


def _opened_connections() -> int:
    """Count the attempts to connect that the clients' host has made."""
    lines = Path("/proc/net/snmp").read_text().splitlines()
    names, counts = (line.split() for line in lines if line.startswith("Tcp:"))
    return int(counts[names.index("ActiveOpens")])


def _cell(seconds: Sequence[float]) -> str:
    return f"{median(seconds):.2f} s ({min(seconds):.2f} to {max(seconds):.2f})"


def main() -> int:
    parser = argparse.ArgumentParser(prog=f"python -m {MODULE}", description=__doc__)
    parser.add_argument("--clients", type=int, default=1000, help="at most the default of %(default)s")
    parser.add_argument("--losses", type=int, default=2, help="hosts to lose per row (default: %(default)s)")
    parser.add_argument("--quick", dest="losses", action="store_const", const=1, help="one loss")
    arguments = parser.parse_args()
    results = measure_in_turns(MODULE, 1, arguments.clients, arguments.losses)
    rows = []
    for side, (turn,) in results.items():
        for clients, elections in zip((0, arguments.clients), turn, strict=True):
            leader_s, back_s, terms, connections = zip(*elections, strict=True)
            fleet = (_cell(back_s), f"{median(connections) / clients:.1f}") if clients else ("", "")
            rows.append((side, f"{clients:,}", _cell(leader_s), ", ".join(map(str, terms)), *fleet))
    titles = ("until a new leader", "terms", "until the fleet is back", "connections per client")
    print(table(("version", "clients", *titles), rows))
    _, beside_fleet = results[TREE][0]
    return 1 if any(Election(*each).terms > 1 for each in beside_fleet) else 0


if __name__ == "__main__":
    sys.exit(main())
