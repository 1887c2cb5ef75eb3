"""Generated files are up to date."""

import subprocess
import sys

from tests.support.paths import ROOT


def test_generated_modules_are_what_the_script_makes() -> None:
    check = [sys.executable, "scripts/protos.py", "--check"]
    run = subprocess.run(check, cwd=ROOT, capture_output=True, text=True, check=False)

    assert run.returncode == 0, run.stdout + run.stderr
