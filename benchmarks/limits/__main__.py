"""Measure the speed of several limits per task, or what a vendor sees during an outage."""

from __future__ import annotations

import argparse
import asyncio
import sys

from benchmarks.harness import HEADER
from benchmarks.limits import outage, speed
from lab.processes import stop_on_signals

MEASURES = {"speed": speed.measure, "outage": outage.measure}


def main() -> int:
    parser = argparse.ArgumentParser(prog="benchmarks.limits", description=__doc__)
    parser.add_argument("measure", choices=MEASURES)
    parser.add_argument("--quick", action="store_true", help="smaller sizes: a look, not a figure to quote")
    arguments = parser.parse_args()
    with stop_on_signals():
        rows = asyncio.run(MEASURES[arguments.measure](quick=arguments.quick))
    print(HEADER, *(row.markdown() for row in rows), sep="\n")
    return int(any(row.verdict == "MISS" for row in rows))


if __name__ == "__main__":
    sys.exit(main())
