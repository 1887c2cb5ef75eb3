"""Checks generated programs that publish values in virtual time, and prints the violations."""

import argparse
import sys
import time
from concurrent.futures import ProcessPoolExecutor

from tests.model.published.world import check

CHUNK = 50


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.model.published", description=__doc__)
    parser.add_argument("--programs", type=int, default=5_000)
    parser.add_argument("--first", type=int, default=0, help="the seed of the first program")
    parser.add_argument("--processes", type=int, default=1)
    options = parser.parse_args()
    seeds = range(options.first, options.first + options.programs)
    started, violations = time.monotonic(), 0
    with ProcessPoolExecutor(options.processes) as pool:
        for finding in filter(None, pool.map(check, seeds, chunksize=CHUNK)):
            violations += 1
            print(finding, flush=True)
    print(f"{len(seeds):,} programs, {violations} violations, {time.monotonic() - started:.0f} s")
    return bool(violations)


if __name__ == "__main__":
    sys.exit(main())
