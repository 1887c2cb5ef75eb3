"""Prints the differences between two versions. Exits with 1 if any is not accepted."""

from __future__ import annotations

import argparse
import sys
import tempfile
from contextlib import nullcontext
from pathlib import Path

from lab.processes import stop_on_signals
from tests.differential.accepted import ACCEPTED
from tests.differential.comparison import compare
from tests.differential.programs import PROGRAMS, SEED, generate
from tests.differential.runner import TREE, run_programs
from tests.support.release import LAST_RELEASE, releases_since

FIRST_RELEASE = "0.3.0"
"""Earlier ones lack batches and `--concurrency auto`."""


def parse_arguments() -> argparse.Namespace:
    versions = [*releases_since(FIRST_RELEASE), TREE]
    parser = argparse.ArgumentParser(prog="python -m tests.differential", description=__doc__)
    parser.add_argument("before", nargs="?", choices=versions, default=LAST_RELEASE)
    parser.add_argument("after", nargs="?", choices=versions, default=TREE)
    parser.add_argument("--seed", type=int, default=SEED)
    parser.add_argument("--programs", type=int, default=PROGRAMS, help="how many to generate")
    parser.add_argument("--keep", type=Path, metavar="DIRECTORY", help="a new one, for the logs and journals")
    return parser.parse_args()


def main() -> int:
    arguments = parse_arguments()
    programs = generate(arguments.seed, arguments.programs)
    place = nullcontext(arguments.keep) if arguments.keep else tempfile.TemporaryDirectory()
    with stop_on_signals(), place as directory:
        before = run_programs(arguments.before, programs, Path(directory, "before").resolve())
        after = run_programs(arguments.after, programs, Path(directory, "after").resolve())
    differences = compare(before, after)
    accepted = ACCEPTED if (arguments.before, arguments.after) == (LAST_RELEASE, TREE) else ()
    unexplained = [each for each in differences if not each.is_explained_by(accepted)]
    for difference in unexplained:
        print(difference, end="\n\n")
    for change in accepted:
        print(f"accepted in {sum(each.shows(change) for each in differences)} programs: {change.name}")
    print(f"{len(programs)} programs, {len(differences)} differ, {len(unexplained)} of them not accepted")
    return 1 if unexplained else 0


if __name__ == "__main__":
    sys.exit(main())
