"""Checks generated programs, and prints the shrunk ones that violate a rule."""

import argparse
import gc
import sys
import time
from concurrent.futures import ProcessPoolExecutor
from functools import partial

from tests.model.programs import Generator
from tests.model.search import Search

CHUNK_PROGRAMS = 100


def check(options, first):
    search, findings = Search(options.faults), []
    for seed in range(first, min(first + CHUNK_PROGRAMS, options.first + options.programs)):
        program = Generator(seed, has_new_calls=not options.old_calls).program()
        if finding := search.check(program, seed):
            findings.append(f"seed {seed}: {Search().shrink(finding)}\n")
    return search.executions, findings


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.model", description=__doc__)
    parser.add_argument("--programs", type=int, default=1_000)
    parser.add_argument("--first", type=int, default=0, help="the seed of the first program")
    parser.add_argument("--faults", type=int, default=0, help="sample this many per program and order")
    parser.add_argument("--processes", type=int, default=1)
    parser.add_argument("--old-calls", action="store_true", help="use only the calls of release 0.3.0")
    options = parser.parse_args()
    started, executions, violations = time.monotonic(), 0, 0
    gc.freeze()
    with ProcessPoolExecutor(options.processes) as pool:
        chunks = range(options.first, options.first + options.programs, CHUNK_PROGRAMS)
        for count, findings in pool.map(partial(check, options), chunks):
            executions, violations = executions + count, violations + len(findings)
            for finding in findings:
                print(finding, flush=True)
    seconds = time.monotonic() - started
    print(
        f"{options.programs:,} programs, {executions:,} executions, {violations} violations, {seconds:.0f} s"
    )
    return bool(violations)


if __name__ == "__main__":
    sys.exit(main())
