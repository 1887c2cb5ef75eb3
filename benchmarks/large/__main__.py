"""Compare large values with the last release, and with Dramatiq on one node or RabbitMQ on three.

The sides take turns, and a figure is the median of the rounds. All cases but `cost` simulate syncs of 3 ms,
a disk of 125 MB/s and round trips of 1.5 ms. `make peers` installs the peers.
"""

import argparse
import sys
import tempfile
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from statistics import median

from benchmarks.harness import ROOT, in_turns
from benchmarks.large.cases import CASES, WITH_PEERS, Side
from benchmarks.pages import hardware, rounded, table
from benchmarks.peers.options import parse_arguments
from benchmarks.peers.rounds import prepare_environment
from benchmarks.release import LAST_RELEASE, RELEASES
from benchmarks.release.side import extract
from lab.processes import stop_on_signals

SIDES = ("tree", "release", "peer")
PEER_BY_NODES = {1: "dramatiq", 3: "rabbitmq"}


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.large", description=__doc__)
    parser.add_argument("--nodes", type=int, choices=PEER_BY_NODES, help="default: both")
    parser.add_argument("--without", action="append", choices=SIDES, default=[], help="leave out this side")
    arguments = parse_arguments(parser, list(CASES), rounds=3)
    prepare_environment()
    rows: list[list[str]] = []
    with stop_on_signals(), tempfile.TemporaryDirectory() as release:
        extract(RELEASES[LAST_RELEASE], Path(release))
        for name in arguments.names:
            for nodes in [arguments.nodes] if arguments.nodes else PEER_BY_NODES:
                sides = {"tree": Side("tq", ROOT), "release": Side("tq", Path(release))}
                if name in WITH_PEERS:
                    sides["peer"] = Side(PEER_BY_NODES[nodes], ROOT)
                chosen = {title: side for title, side in sides.items() if title not in arguments.without}
                rows += _compare(name, nodes, chosen, arguments.rounds)
    print(table(("Case", "Nodes", "Measure", "This tree", LAST_RELEASE, "Peer"), rows))
    print(f"\nRounds: {arguments.rounds}. {hardware()}.")


def _compare(name: str, nodes: int, sides: dict[str, Side], rounds: int) -> Iterator[list[str]]:
    samples: defaultdict[str, defaultdict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    for title in in_turns(list(sides), rounds):
        for measure, figure in CASES[name](sides[title], nodes).items():
            print(f"{name} on {nodes}, {title}: {measure}: {figure:.1f}", file=sys.stderr)
            samples[measure][title].append(figure)
    for measure, by_side in samples.items():
        medians = [rounded(median(by_side[title])) if title in sides else "" for title in SIDES]
        yield [f"`{name}`", str(nodes), measure, *medians]


if __name__ == "__main__":
    main()
