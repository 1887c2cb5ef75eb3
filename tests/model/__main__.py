"""Checks generated programs, and prints the shrunk ones that violate a rule."""

import argparse
import gc
import sys
import time
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from multiprocessing import get_context

from tests.model.bugs import EXCLUSIONS, FORMS
from tests.model.combinations import combine
from tests.model.deploy_judge import EXCUSES
from tests.model.interpreter import PLACES
from tests.model.programs import Generator
from tests.model.search import Search
from tests.model.warmth import duration_ms

CHUNK_PROGRAMS = 100


def check(options, seeds):
    search = Search(options.faults, options.mutants, has_bugs=not options.no_bugs)
    findings = []
    for seed in seeds:
        program = combine(Generator(seed).program(), seed)
        try:
            if finding := search.check(program, seed, duration_ms(seed) if options.warm else 0):
                findings.append(
                    f"seed {seed}: {finding if options.no_shrink else Search().shrink(finding)}\n"
                )
        except Exception as error:
            error.add_note(f"in seed {seed}")
            raise
        gc.collect(0)  # one pass over a program's garbage costs less than automatic collections
    gc.collect()
    return search.executions, search.excused, search.planted, findings


def parse_options():
    parser = argparse.ArgumentParser(prog="python -m tests.model", description=__doc__)
    parser.add_argument("--programs", type=int, default=1_000)
    parser.add_argument("--first", type=int, default=0, help="the seed of the first program")
    parser.add_argument("--seeds", type=int, nargs="+", help="check only these programs")
    parser.add_argument(
        "--faults",
        type=int,
        default=0,
        help="sample this many faults per order, points per mutant and bugs per program; 0 tries all",
    )
    parser.add_argument("--mutants", type=int, default=2, help="deploy this many per program")
    parser.add_argument("--processes", type=int, default=1)
    parser.add_argument("--warm", action="store_true", help="let each seed choose a keep_warm")
    parser.add_argument("--no-bugs", action="store_true", help="plant no bugs")
    parser.add_argument("--no-shrink", action="store_true", help="print the programs as they were generated")
    return parser.parse_args()


def print_excuses(excused):
    print("| Excuse | Uses | Reason |\n|---|--:|---|")
    for name, reason, _ in (*EXCUSES, *EXCLUSIONS):
        print(f"| {name} | {excused[name]:,} | {reason} |")
    print()


def print_planted(planted):
    print(f"| Bugs that were reached | {' | '.join(FORMS)} |\n|---|{'--:|' * len(FORMS)}")
    for place in PLACES:
        counts = " | ".join(f"{planted[place, form]:,}" for form in FORMS)
        print(f"| {place} | {counts} |")
    print()


def main():
    options = parse_options()
    seeds = options.seeds or range(options.first, options.first + options.programs)
    started, executions, violations = time.monotonic(), 0, 0
    excused, planted = Counter(), Counter()
    gc.freeze()
    with ProcessPoolExecutor(options.processes, get_context("fork"), gc.disable) as pool:
        chunks = (seeds[at : at + CHUNK_PROGRAMS] for at in range(0, len(seeds), CHUNK_PROGRAMS))
        for count, uses, bugs, findings in pool.map(partial(check, options), chunks):
            executions, violations = executions + count, violations + len(findings)
            excused += uses
            planted += bugs
            for finding in findings:
                print(finding, flush=True)
    seconds = time.monotonic() - started
    print_excuses(excused)
    print_planted(planted)
    print(f"{len(seeds):,} programs, {executions:,} executions, {violations} violations, {seconds:.0f} s")
    return bool(violations)


if __name__ == "__main__":
    sys.exit(main())
