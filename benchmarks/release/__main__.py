"""Compare rates, latency and CPU time with a release.

Both sides run this tree's benchmarks on the same libraries, each with its own broker, client and worker.
They take short samples in turns, so that drift in the machine's speed affects both.
"""

import argparse
import tempfile
from contextlib import ExitStack
from pathlib import Path

from benchmarks.harness import ROOT, SCRATCH, in_turns
from benchmarks.release import LAST_RELEASE, RELEASES
from benchmarks.release.measures import MEASURES
from benchmarks.release.report import Samples, format_rows
from benchmarks.release.side import extract, sampling
from lab.hosts.senders import build_release
from lab.processes import stop_on_signals


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.release", description=__doc__)
    parser.add_argument(
        "baseline",
        nargs="?",
        default=LAST_RELEASE,
        help=f"{', '.join(RELEASES)} or a commit (default: %(default)s)",
    )
    parser.add_argument("--rounds", type=int, default=5, help="rounds per side (default: %(default)s)")
    parser.add_argument(
        "--starts",
        type=int,
        default=1,
        help="repeat the rounds with new processes, which can differ by a tenth (default: %(default)s)",
    )
    without_node = [name for name, measure in MEASURES.items() if not measure.needs_node]
    parser.add_argument(
        "--only", nargs="+", choices=MEASURES, default=without_node, help="take only these measures"
    )
    arguments = parser.parse_args()
    if min(arguments.rounds, arguments.starts) < 1:
        parser.error("--rounds and --starts must be at least 1")
    SCRATCH.mkdir(parents=True, exist_ok=True)
    with stop_on_signals(), tempfile.TemporaryDirectory(dir=SCRATCH) as directory:
        baseline = Path(directory, "baseline")
        commit = RELEASES.get(arguments.baseline, arguments.baseline)
        if any(MEASURES[name].needs_node for name in arguments.only):
            build_release(commit, baseline)
        baseline.mkdir(exist_ok=True)
        extract(commit, baseline)
        print(f"| measure | {arguments.baseline} | this tree | median ratio | range |")
        print("|---|--:|--:|--:|---|")
        for name in arguments.only:
            print(*_compare(baseline, name, arguments.rounds, arguments.starts), sep="\n", flush=True)


def _compare(baseline: Path, name: str, rounds: int, starts: int) -> list[str]:
    measure = MEASURES[name]
    old: Samples = []
    new: Samples = []
    trees = [(baseline, old), (ROOT, new)]
    for _ in range(starts):
        with ExitStack() as stack:
            sides = [(stack.enter_context(sampling(tree, name)), samples) for tree, samples in trees]
            for sample, samples in in_turns(sides, rounds * measure.samples_per_round):
                samples.append(sample())
        trees.reverse()
    return format_rows(measure.titles, old, new, measure.samples_per_round)


if __name__ == "__main__":
    main()
