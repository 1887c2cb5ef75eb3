"""Measures the release and this tree in turns. Each turn has new namespaces, brokers and clients."""

import json
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from importlib import import_module
from pathlib import Path
from typing import Any

from benchmarks.harness import ROOT, SCRATCH, in_turns
from benchmarks.release import LAST_RELEASE, RELEASES
from lab import network_namespaces
from lab.hosts.senders import build_release
from lab.hosts.site import Site
from lab.processes import stop_on_signals

TREE = "this tree"
TURN_SECONDS_MAX = 900


def measure_in_turns(module: str, rounds: int, *arguments: int) -> dict[str, list[Any]]:
    """Return each side's results of the module's `measure(site, tree, *arguments)`, one for each round."""
    if not network_namespaces.possible():
        sys.exit("This benchmark makes network namespaces. Run it as root, after `make hosts typescript`.")
    SCRATCH.mkdir(parents=True, exist_ok=True)
    results: dict[str, list[Any]] = {LAST_RELEASE: [], TREE: []}
    began_s = time.monotonic()
    with stop_on_signals(), tempfile.TemporaryDirectory(dir=SCRATCH) as directory:
        trees = {LAST_RELEASE: build_release(RELEASES[LAST_RELEASE], Path(directory, "release")), TREE: ROOT}
        for side in in_turns(list(trees), rounds):
            words = [module, str(trees[side]), tempfile.mkdtemp(dir=directory), *map(str, arguments)]
            command = network_namespaces.command(__name__, words)
            output = subprocess.check_output(command, cwd=ROOT, timeout=TURN_SECONDS_MAX)
            results[side].append(json.loads(output))
            print(f"[{time.monotonic() - began_s:.0f} s] measured {side}", file=sys.stderr)
    return results


def _take_turn(module: str, tree: str, directory: str, *arguments: str) -> None:
    with ExitStack() as stack:
        site = Site(Path(directory), stack, 3, Path(tree))
        print(json.dumps(import_module(module).measure(site, Path(tree), *map(int, arguments))))


if __name__ == "__main__":
    _take_turn(*sys.argv[1:])
