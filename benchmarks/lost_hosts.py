"""Compare with the last release how long a lost host delays a sender. Needs root and `make hosts typescript`.

The senders of both versions use one cluster at the same time, so they meet the same elections.
"""

import argparse
import sys
import tempfile
import time
from collections import defaultdict
from contextlib import ExitStack
from pathlib import Path

from benchmarks.harness import ROOT, SCRATCH, median
from benchmarks.release import LAST_RELEASE, RELEASES
from lab import network_namespaces
from lab.hosts.senders import KINDS, Sender, build_release
from lab.hosts.site import Site
from lab.processes import READY_SECONDS_MAX, stop_on_signals, wait_until

OFF_S = 15.0
"""How long a host stays away. A sender that does not leave it pauses for at least this long."""
ELECTION_S = 3.0
SETTLE_S = 2.0
NEW_CLIENT = "A new client's send, with the first host off"
VANISHED = "The pause when the leader's host vanishes"


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.lost_hosts", description=__doc__)
    parser.add_argument("--rounds", type=int, default=5, help="hosts to lose (default: %(default)s)")
    rounds = parser.parse_args().rounds
    if not network_namespaces.is_inside():
        network_namespaces.enter("benchmarks.lost_hosts", sys.argv[1:])
    SCRATCH.mkdir(parents=True, exist_ok=True)
    with stop_on_signals(), tempfile.TemporaryDirectory(dir=SCRATCH) as name, ExitStack() as stack:
        trees = {"old": build_release(RELEASES[LAST_RELEASE], Path(name, "release")), "new": ROOT}
        site = Site(Path(name), stack, 3, ROOT)
        senders = {
            (measure, kind, side): Sender(site, tree, kind, habit, label=f"{side}-")
            for measure, habit in ((NEW_CLIENT, "new"), (VANISHED, "busy"))
            for kind in KINDS
            for side, tree in trees.items()
        }
        samples: dict[Sender, list[float]] = defaultdict(list)
        for _ in range(rounds):
            _lose_first_host(site, list(senders.values()), samples)
    print(f"| median (longest) | sender | {LAST_RELEASE} | this tree |\n|---|---|--:|--:|")
    for measure in (NEW_CLIENT, VANISHED):
        for kind in KINDS:
            print(
                f"| {measure} | {kind} |", *(_cell(samples[senders[measure, kind, side]]) for side in trees)
            )


def _lose_first_host(site: Site, senders: list[Sender], samples: dict[Sender, list[float]]) -> None:
    site.make_leader(site.hosts[0])
    _wait_for_sends(senders)
    time.sleep(SETTLE_S)
    with site.network.vanished(site.hosts[:1]):
        began_s = time.time()
        time.sleep(OFF_S)
    _wait_for_sends(senders)
    for sender in senders:
        if sender.habit == "new":
            sends = [each for each in sender.sends(began_s + ELECTION_S) if each.ended_s < began_s + OFF_S]
            samples[sender] += [each.ended_s - each.began_s for each in sends if not each.error]
        else:
            samples[sender].append(max(each.ended_s - each.began_s for each in sender.sends(began_s - 1)))


def _wait_for_sends(senders: list[Sender]) -> None:
    now_s = time.time()
    wait_until(
        lambda: all(each.sends(now_s) for each in senders),
        READY_SECONDS_MAX,
        what=lambda: "a sender is stuck",
        every=0.2,
    )


def _cell(seconds: list[float]) -> str:
    return f"{median(seconds):.2f} s ({max(seconds):.2f} s) |" if seconds else "fails |"


if __name__ == "__main__":
    main()
