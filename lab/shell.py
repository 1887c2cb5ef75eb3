"""Run the system commands that create namespaces and disks."""

import subprocess

SECONDS_MAX = 60.0


def run(*command: str) -> str:
    """Return the command's output, or raise RuntimeError with its error text."""
    done = subprocess.run(command, capture_output=True, text=True, timeout=SECONDS_MAX, check=False)
    if done.returncode != 0:
        raise RuntimeError(f"{' '.join(command)}: {done.stderr.strip() or done.stdout.strip()}")
    return done.stdout


def try_to(*command: str) -> bool:
    """Return whether the command succeeded."""
    return subprocess.run(command, capture_output=True, timeout=SECONDS_MAX, check=False).returncode == 0
