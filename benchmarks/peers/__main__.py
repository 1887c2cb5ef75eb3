"""Measure the systems in interleaved rounds and print a Markdown table of medians."""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.metadata import version

from benchmarks.harness import ROOT, lab, median
from lab.servers import RedisServer

PEERS = ("tq", "celery", "dramatiq", "rq")
PROCESSES = (1, 2)


def main() -> None:
    parser = argparse.ArgumentParser(prog="benchmarks.peers", description=__doc__)
    parser.add_argument("--tasks", type=int, default=5_000, help="of each run (%(default)s)")
    parser.add_argument("--rounds", type=int, default=3, help="of which the median is taken (%(default)s)")
    arguments = parser.parse_args()
    found: dict[tuple[str, int], list[dict[str, float]]] = {}
    for number in range(arguments.rounds):
        for name in PEERS:
            for processes in PROCESSES:
                print(f"round {number + 1} of {arguments.rounds}: {name}", file=sys.stderr)
                found.setdefault((name, processes), []).append(_measure(name, arguments.tasks, processes))
    print("| | submitted one by one | done by 1 worker process | by 2 |\n|---|---|---|---|")
    for name in PEERS:
        submitted = median([run["submitted"] for n in PROCESSES for run in found[name, n]])
        drained = [median([run["drained"] for run in found[name, n]]) for n in PROCESSES]
        rates = " | ".join(f"{rate:,.0f}/s" for rate in (submitted, *drained))
        print(f"| {name} {version(name)} | {rates} |")


def _measure(name: str, total: int, processes: int) -> dict[str, float]:
    with _server(name) as address:
        command = (sys.executable, "-m", "benchmarks.peers.one", name, str(total), str(processes))
        env = {**os.environ, "PEERS_ADDRESS": address}
        done = subprocess.run(command, cwd=ROOT, env=env, stdout=subprocess.PIPE, text=True, check=True)
    found: dict[str, float] = json.loads(done.stdout.splitlines()[-1])
    return found


@contextmanager
def _server(name: str) -> Iterator[str]:
    """A broker of tq, or a Redis that syncs each write."""
    if name == "tq":
        with lab() as running:
            yield running.address
    else:
        with RedisServer(fsync="always") as redis:
            yield redis.url


if __name__ == "__main__":
    main()
