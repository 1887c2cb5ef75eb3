"""Compare three bursts of large sends with the last release, on three default nodes.

The release and this tree take turns, each with its own brokers, worker and clients. Exits with 1 if a target
is missed.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from statistics import median

from benchmarks.bursts import turn
from benchmarks.bursts.turn import Burst, Outcome
from benchmarks.failover.sides import TREE
from benchmarks.harness import ROOT, SCRATCH, in_turns
from benchmarks.pages import hardware, table
from benchmarks.release import LAST_RELEASE, RELEASES
from benchmarks.release.side import extract
from lab.hosts.senders import build_release
from lab.processes import stop_on_signals

MIB = 1024 * 1024
BURSTS = {
    "8 clients each send 50 payloads of 1 MiB": Burst(8, 50, MIB),
    "48 clients each send 8 MiB": Burst(48, 1, 8 * MIB),
    "96 clients each send 8 MiB": Burst(96, 1, 8 * MIB),
}
COUNTS = {"Failed sends": "failed_sends", "Elections": "elections", "Second starts": "second_starts"}
"""The target of each is 0."""
TIMES = {"Another client's longest send": "longest_small_s", "The burst": "burst_s"}


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.bursts", description=__doc__)
    parser.add_argument("--rounds", type=int, default=1, help="each takes up to 4 minutes; default: 1")
    parser.add_argument("--tls", action="store_true", help="with TLS and an API key")
    senders = ("async", "blocking", "node")
    parser.add_argument("--sender", choices=senders, default="async", help="node needs `make typescript`")
    arguments = parser.parse_args()
    SCRATCH.mkdir(parents=True, exist_ok=True)
    rows: list[list[str]] = []
    with stop_on_signals(), tempfile.TemporaryDirectory(dir=SCRATCH) as directory:
        trees = {LAST_RELEASE: _release(Path(directory, "release"), arguments.sender), TREE: ROOT}
        for title, burst in BURSTS.items():
            outcomes: dict[str, list[Outcome]] = {LAST_RELEASE: [], TREE: []}
            for side in in_turns(list(trees), arguments.rounds):
                outcomes[side].append(_measure(trees[side], arguments.sender, burst, has_tls=arguments.tls))
                print(f"{title}, {side}: {outcomes[side][-1]}", file=sys.stderr)
            rows += ([title, *row] for row in _rows(outcomes[LAST_RELEASE], outcomes[TREE]))
    print(table(("Burst", "Measure", LAST_RELEASE, TREE, "ratio", "target"), rows))
    security = "with" if arguments.tls else "without"
    print(f"\nSenders: {arguments.sender}, {security} TLS. Rounds: {arguments.rounds}. {hardware()}.")
    return 1 if any(row[-1].endswith("missed") for row in rows) else 0


def _release(tree: Path, sender: str) -> Path:
    if sender == "node":
        build_release(RELEASES[LAST_RELEASE], tree)
    tree.mkdir(exist_ok=True)
    extract(RELEASES[LAST_RELEASE], tree)
    return tree


def _measure(tree: Path, sender: str, burst: Burst, *, has_tls: bool) -> Outcome:
    command = [sys.executable, "-m", turn.__name__, sender, "tls" if has_tls else "plain", *map(str, burst)]
    environment = os.environ | {"PYTHONPATH": str(tree), "PYTHONDONTWRITEBYTECODE": ""}
    return Outcome(*json.loads(subprocess.check_output(command, cwd=tree, env=environment)))


def _rows(old: list[Outcome], new: list[Outcome]) -> Iterator[list[str]]:
    """A count is the sum of the rounds. A time is their median, and a ratio divides those of one round."""
    for title, name in COUNTS.items():
        theirs, ours = (sum(getattr(each, name) for each in side) for side in (old, new))
        yield [title, str(theirs), str(ours), "", "0, missed" if ours else "0, met"]
    for title, name in TIMES.items():
        before, after = ([getattr(each, name) for each in side] for side in (old, new))
        ratio = median(ours / theirs for ours, theirs in zip(after, before, strict=True))
        times = [f"{median(side):.1f} s" for side in (before, after)]
        yield [title, *times, f"{ratio:.2f}", ""]


if __name__ == "__main__":
    sys.exit(main())
