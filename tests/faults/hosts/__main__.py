"""Lose hosts, a name server and a certificate under a real application. Exits 1 on any violation."""

import argparse
import random
import shutil
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

from lab import network_namespaces
from lab.hosts.senders import build_release
from lab.hosts.site import Site
from lab.processes import stop_on_signals
from tests.faults.hosts.campaign import FAULTS, Campaign
from tests.support.paths import ROOT

SCRATCH = ROOT / "build" / "chaos"


def main():
    arguments = _arguments()
    if not network_namespaces.is_inside():
        if not network_namespaces.possible():
            sys.exit("this campaign makes network namespaces, so it needs root and iproute2")
        network_namespaces.enter("tests.faults.hosts", [*sys.argv[1:], "--seed", str(arguments.seed)])
    print(f"lost hosts: {arguments.nodes} nodes, seed {arguments.seed}", flush=True)
    SCRATCH.mkdir(parents=True, exist_ok=True)
    directory = Path(tempfile.mkdtemp(dir=SCRATCH))
    tree = build_release(arguments.commit, directory / "release") if arguments.commit else ROOT
    rng = random.Random(arguments.seed)
    with stop_on_signals(), ExitStack() as stack:
        campaign = Campaign(Site(directory, stack, arguments.nodes, tree), tree, arguments.new_client_seconds)
        began_s = time.monotonic()
        untried = list(arguments.only)
        while untried or time.monotonic() - began_s < arguments.minutes * 60:
            name = untried.pop(0) if untried else rng.choice(arguments.only)
            print(f"{time.monotonic() - began_s:7.1f} s  {name}", flush=True)
            campaign.inject(name, rng)
        acknowledged = campaign.verify()
    _print_report(campaign, acknowledged)
    if campaign.violations:
        sys.exit(f"data and logs are kept in {directory}")
    shutil.rmtree(directory)


def _print_report(campaign, acknowledged):
    print("\n| longest send |", *(f"{name} ({times}) |" for name, times in campaign.faults.items()))
    print("|---|" + "--:|" * len(campaign.faults))
    for sender in campaign.senders:
        longest = (f"{campaign.longest_s[sender.name, fault]:.1f} s |" for fault in campaign.faults)
        print(f"| {sender.name} |", *longest)
    print(f"\n{acknowledged:,} tasks acknowledged, {len(campaign.violations)} violations")
    for violation in campaign.violations:
        print(f"violated: {violation}")


def _arguments():
    parser = argparse.ArgumentParser(prog="tests.faults.hosts", description=__doc__)
    parser.add_argument("--minutes", type=float, default=5, help="no fault is repeated later (5)")
    parser.add_argument("--nodes", type=int, choices=(3, 5), default=3, help="brokers (3)")
    parser.add_argument("--only", nargs="+", choices=FAULTS, default=list(FAULTS), help="only these faults")
    parser.add_argument("--commit", help="test this commit instead of the working tree")
    parser.add_argument(
        "--new-client-seconds", type=float, default=2, help="limit of a first send; inf on a busy machine (2)"
    )
    parser.add_argument(
        "--seed", type=int, default=random.SystemRandom().randrange(2**32), help="of every choice"
    )
    return parser.parse_args()


if __name__ == "__main__":
    main()
