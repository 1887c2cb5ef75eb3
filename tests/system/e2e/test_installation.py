"""Run the documented install commands as printed. They need a package index."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.paths import ROOT
from tests.system.e2e.newcomer import blocks_of

INSTALL_SECONDS_MAX = 900
INSTALLED = ("tq", "pyproject.toml", "README.md", "LICENSE")
"""What an installation is made of."""


@pytest.mark.timeout(INSTALL_SECONDS_MAX + 30)
def test_the_install_commands_give_the_three_programs(tmp_path: Path) -> None:
    install = blocks_of("README.md")[0].text
    for name in INSTALLED:
        source = ROOT / name
        if source.is_dir():
            shutil.copytree(source, tmp_path / name, ignore=shutil.ignore_patterns("__pycache__"))
        else:
            shutil.copy(source, tmp_path / name)

    script = f"set -e\n{install}\nfor name in broker worker admin; do tq-$name --version; done"
    done = subprocess.run(
        ["bash", "-c", script],
        cwd=tmp_path,
        env=os.environ
        | {"PIP_NO_COMPILE": "1"},  # half of the time, and nothing of it is imported twice here
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=INSTALL_SECONDS_MAX,
        check=False,
    )

    assert done.returncode == 0, done.stdout + done.stderr
    versions = done.stdout.splitlines()[-3:]
    assert [line.split()[0] for line in versions] == ["tq-broker", "tq-worker", "tq-admin"]
    assert len({line.split()[-1] for line in versions}) == 1
