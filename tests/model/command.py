"""The command line of a model whose `check` takes a seed, and returns a violation or None."""

import argparse
import time
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context

CHUNK = 50


def main(check, package, description):
    parser = argparse.ArgumentParser(prog=f"python -m {package}", description=description)
    parser.add_argument("--programs", type=int, default=5_000)
    parser.add_argument("--first", type=int, default=0, help="the seed of the first program")
    parser.add_argument("--processes", type=int, default=1)
    options = parser.parse_args()
    seeds = range(options.first, options.first + options.programs)
    started, violations = time.monotonic(), 0
    with ProcessPoolExecutor(options.processes, get_context("fork")) as pool:
        for finding in filter(None, pool.map(check, seeds, chunksize=CHUNK)):
            violations += 1
            print(finding, flush=True)
    print(f"{len(seeds):,} programs, {violations} violations, {time.monotonic() - started:.0f} s")
    return bool(violations)
