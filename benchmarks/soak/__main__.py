"""Run what people run for an hour, and check that nothing keeps growing. Needs Linux and `make typescript`.

Exits with 1 if a result is missing or wrong, or if a process's memory, descriptors, threads or disk use, or
the sender's latency, is too much higher in the last quarter of the run than in the second.
"""

import argparse
import csv
import os
import shutil
import subprocess
import sys
import tempfile
from collections import Counter
from pathlib import Path

from benchmarks.harness import ROOT, SCRATCH
from benchmarks.pages import table
from benchmarks.release import RELEASES
from benchmarks.soak.growth import TOLERANCES, Sample, Verdict, judge
from benchmarks.soak.run import Record, soak
from lab.hosts.senders import build_release
from lab.processes import stop_on_signals

MINUTES_MIN = 8
"""The warm-up must outlast the retention of finished tasks."""
FAILURES_SHOWN_MAX = 30


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.soak", description=__doc__)
    parser.add_argument("--minutes", type=float, default=60, help="duration (default: %(default)s)")
    parser.add_argument("--rate", type=int, default=50, help="plain tasks per second (default: %(default)s)")
    parser.add_argument("--release", choices=RELEASES, help="run this release's code instead of the tree's")
    parser.add_argument("--output", type=Path, default=SCRATCH, help="where the logs and samples are kept")
    arguments = parser.parse_args()
    if arguments.minutes < MINUTES_MIN:
        print(f"warning: a run of under {MINUTES_MIN} minutes is still warming up", file=sys.stderr)
    output = arguments.output.resolve()
    output.mkdir(parents=True, exist_ok=True)
    with stop_on_signals():
        if arguments.release:
            words = [
                "--minutes",
                str(arguments.minutes),
                "--rate",
                str(arguments.rate),
                "--output",
                str(output),
            ]
            return _soak_release(arguments.release, output, words)
        directory = Path(tempfile.mkdtemp(prefix="soak-", dir=output))
        print(f"The logs and samples.csv are in {directory}", file=sys.stderr)
        try:
            record = soak(directory, arguments.minutes * 60, arguments.rate)
        finally:
            shutil.rmtree(directory / "init", ignore_errors=True)  # the brokers' data and keys
    with (directory / "samples.csv").open("w", newline="") as file:
        csv.writer(file).writerows([Sample._fields, *record.samples])
    return _report(record, judge(record.samples, arguments.minutes * 60))


def _soak_release(release: str, output: Path, words: list[str]) -> int:
    """Run this soak in a tree that has the release's broker and SDKs."""
    with tempfile.TemporaryDirectory(dir=output) as directory:
        tree = build_release(RELEASES[release], Path(directory, release))
        for package in ("benchmarks", "lab"):
            shutil.copytree(ROOT / package, tree / package, ignore=shutil.ignore_patterns("node_modules"))
        command = [sys.executable, "-m", "benchmarks.soak", *words]
        env = os.environ | {"PYTHONPATH": str(tree)}
        with subprocess.Popen(command, cwd=tree, env=env, start_new_session=True) as child:
            try:
                return child.wait()
            finally:
                child.terminate()  # after Ctrl-C, so that it ends its programs
                child.wait()


def _report(record: Record, verdicts: list[Verdict]) -> int:
    rows: dict[str, dict[str, str]] = {}
    for verdict in verdicts:
        levels = ["none" if level is None else f"{level:,.0f}" for level in verdict.levels]
        rows.setdefault(verdict.process, {})[verdict.measure] = f"{levels[1]} → {levels[3]}"
    print("The medians of the second quarter and of the last:\n")
    cells = [[name, *(row.get(measure, "") for measure in TOLERANCES)] for name, row in rows.items()]
    print(table(["process", *TOLERANCES], cells))
    print(f"\n{record.verified.total():,} tasks verified: {_listed(record.verified)}")
    print(f"{record.visits.total():,} connections served: {_listed(record.visits)}")
    failures = [verdict.problem for verdict in verdicts if verdict.problem] + record.failures
    print(f"{len(failures)} failures", *failures[:FAILURES_SHOWN_MAX], sep="\n")
    return 1 if failures else 0


def _listed(counts: Counter[str]) -> str:
    return ", ".join(f"{count:,} {kind}" for kind, count in counts.most_common())


if __name__ == "__main__":
    sys.exit(main())
