"""Compare rates, latency and CPU time with a release.

Both sides run this tree's benchmarks on the same libraries, each with its own broker, client and worker.
They take short samples in turns, so that drift in the machine's speed affects both.
"""

from __future__ import annotations

import argparse
import tempfile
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
    without_node = [name for name, measure in MEASURES.items() if not measure.needs_node]
    parser.add_argument(
        "--only", nargs="+", choices=MEASURES, default=without_node, help="take only these measures"
    )
    arguments = parser.parse_args()
    if arguments.rounds < 1:
        parser.error("--rounds must be at least 1")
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
            print(*_compare(baseline, name, arguments.rounds), sep="\n", flush=True)


def _compare(baseline: Path, name: str, rounds: int) -> list[str]:
    measure = MEASURES[name]
    old: Samples = []
    new: Samples = []
    with sampling(baseline, name) as sample_old, sampling(ROOT, name) as sample_new:
        sides = [(sample_old, old), (sample_new, new)]
        for sample, samples in in_turns(sides, rounds * measure.samples_per_round):
            samples.append(sample())
    return format_rows(measure.titles, old, new, measure.samples_per_round)


if __name__ == "__main__":
    main()
