"""The atheris loop shared by the fuzz targets, seeded with the golden frames.

Run a target as `python tests/fuzz/fuzz_requests.py -max_total_time=60`. On failure it saves the input to a
file; pass that file to reproduce it.
"""

import sys
import tempfile
from collections.abc import Callable, Iterable
from pathlib import Path

import atheris

sys.path.insert(0, str(Path(__file__).parents[2]))


def run(target: Callable[[bytes], None], seeds: Iterable[bytes]) -> None:
    """Call target with inputs grown from the seeds until the time given on the command line is over."""
    with tempfile.TemporaryDirectory() as corpus:
        for number, seed in enumerate(seeds):
            (Path(corpus) / str(number)).write_bytes(seed)
        atheris.Setup([*sys.argv, corpus], target)
        atheris.Fuzz()
