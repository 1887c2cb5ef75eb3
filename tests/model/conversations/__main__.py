"""Checks generated conversations, and prints those that violate rule 7."""

import argparse
import sys
import time
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from multiprocessing import get_context

from tests.model.conversations.search import check

CHUNK = 200


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.model.conversations", description=__doc__)
    parser.add_argument("--programs", type=int, default=1_000)
    parser.add_argument("--first", type=int, default=0, help="the seed of the first conversation")
    parser.add_argument("--processes", type=int, default=1)
    parser.add_argument("--warm", action="store_true", help="let each seed choose a keep_warm")
    options = parser.parse_args()
    seeds, started = range(options.first, options.first + options.programs), time.monotonic()
    seen, violations = Counter(), 0
    with ProcessPoolExecutor(options.processes, get_context("fork")) as pool:
        for counts, findings in pool.map(
            partial(check, is_warm=options.warm),
            (seeds[at : at + CHUNK] for at in range(0, len(seeds), CHUNK)),
        ):
            seen += counts
            violations += len(findings)
            for finding in findings:
                print(finding, flush=True)
    print("| Seen | Count |\n|---|--:|", *(f"| {name} | {seen[name]:,} |" for name in sorted(seen)), sep="\n")
    print(f"\n{len(seeds):,} conversations, {violations} violations, {time.monotonic() - started:.0f} s")
    return bool(violations)


if __name__ == "__main__":
    sys.exit(main())
