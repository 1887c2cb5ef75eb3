"""One side of a comparison: a subprocess that imports tq from one tree, and takes samples on request.

It prints a line when it is ready, and then answers each line of its input with a sample in JSON.
"""

import json
import os
import select
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from benchmarks.harness import ROOT
from benchmarks.release.measures import MEASURES, Sampler
from lab.processes import stop_on_signals

SAMPLE_SECONDS_MAX = 600


def extract(commit: str, tree: Path) -> None:
    """Put a commit's `tq` into `tree`, beside this tree's benchmarks."""
    archive = subprocess.check_output(["git", "archive", commit, "tq"], cwd=ROOT)
    subprocess.run(["tar", "-x"], input=archive, cwd=tree, check=True)
    for package in ("benchmarks", "lab"):
        shutil.copytree(ROOT / package, tree / package, ignore=shutil.ignore_patterns("node_modules"))


@contextmanager
def sampling(tree: Path, name: str) -> Iterator[Sampler]:
    """Set up the named measure in `tree`, and yield once it has warmed up."""
    environment = os.environ | {"PYTHONPATH": str(tree), "PYTHONDONTWRITEBYTECODE": ""}
    command = [sys.executable, "-m", __name__, name]
    with subprocess.Popen(
        command, cwd=tree, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as side:

        def read_line() -> str:
            assert side.stdout is not None
            readable, _, _ = select.select([side.stdout], [], [], SAMPLE_SECONDS_MAX)
            if not readable:
                side.terminate()
                raise TimeoutError(f"{name} took over {SAMPLE_SECONDS_MAX} s in {tree}")
            line: str = side.stdout.readline()
            if not line:
                raise RuntimeError(f"{name} failed in {tree}; see the error above")
            return line

        def sample() -> list[float]:
            print(file=side.stdin, flush=True)
            figures: list[float] = json.loads(read_line())
            return figures

        try:
            read_line()
            yield sample
        finally:
            # The end of its input makes it stop its brokers. After Ctrl-C, Popen would not wait for that.
            side.communicate(timeout=SAMPLE_SECONDS_MAX)


def main() -> None:
    measure = MEASURES[sys.argv[1]]
    with stop_on_signals(), measure.set_up() as sample:
        if measure.needs_warm_up:
            sample()
        print("ready", flush=True)
        for _ in sys.stdin:
            print(json.dumps(sample()), flush=True)


if __name__ == "__main__":
    main()
