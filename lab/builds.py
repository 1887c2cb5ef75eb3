"""Build and install programs in other languages, for `make interop` and the benchmarks.

Outputs go to build/interop, or to the directory in INTEROP_CACHE, and are reused by later runs.
"""

import os
import shlex
import shutil
import subprocess
from collections.abc import Mapping
from pathlib import Path

from lab.processes import ProcessFailed

BUILD_SECONDS_MAX = 3_600
"""A release build of StackDuck takes several minutes on an idle core."""
OUTPUT_CHARS_MAX = 6_000


def cache_directory() -> Path:
    path = Path(os.environ.get("INTEROP_CACHE") or Path(__file__).parents[1] / "build" / "interop")
    path.mkdir(parents=True, exist_ok=True)
    return path.resolve()


def run(*command: str | Path, directory: Path | None = None, env: Mapping[str, str] | None = None) -> str:
    """Run a command and return its standard output. Raises ProcessFailed with the end of its output."""
    words = [str(word) for word in command]
    if shutil.which(words[0]) is None:
        raise ProcessFailed(f"{words[0]} is not installed; tests/README.md lists the required tools")
    done = subprocess.run(
        words,
        cwd=directory,
        env={**os.environ, **(env or {})},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=BUILD_SECONDS_MAX,
        check=False,
    )
    if done.returncode:
        output = (done.stdout + done.stderr)[-OUTPUT_CHARS_MAX:]
        raise ProcessFailed(f"{shlex.join(words)} ended with {done.returncode}\n{output}")
    return done.stdout
