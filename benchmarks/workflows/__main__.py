"""Measure the workflow targets and print a Markdown table. Exits 1 if one is missed.

`chord` needs Redis. `steps` needs PostgreSQL and the `peers` extra.
"""

from __future__ import annotations

import argparse
import sys
import time
from importlib import import_module

from benchmarks.harness import HEADER
from benchmarks.peers.options import parse_arguments
from lab.processes import stop_on_signals

NAMES = ["chord", "steps", "scale", "sleeping"]
"""Modules with a `measure(rounds)`. Each is imported on use, so it alone needs the system it compares."""


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.workflows", description=__doc__)
    arguments = parse_arguments(parser, NAMES)
    verdicts = []
    print(HEADER, flush=True)
    with stop_on_signals():
        for name in arguments.names:
            started_s = time.perf_counter()
            for row in import_module(f"{__package__}.{name}").measure(arguments.rounds):
                print(row.markdown(), flush=True)
                verdicts.append(row.verdict)
            print(f"{name} took {time.perf_counter() - started_s:.0f} s", file=sys.stderr)
    return 1 if "MISS" in verdicts else 0


if __name__ == "__main__":
    sys.exit(main())
