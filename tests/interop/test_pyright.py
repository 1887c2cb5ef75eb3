"""pyright accepts and rejects the same lines of a typed program as mypy, which `make types` runs on it."""

import subprocess
import sys

from lab.processes import program
from tests.static.sources import ROOT


def test_pyright_agrees_with_mypy():
    command = [program("pyright"), "--pythonpath", sys.executable, "tests/static/typed_program.py"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
