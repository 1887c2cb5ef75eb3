"""systemd's own rating of the units. `make interop-hosts` runs them."""

import shutil
import subprocess

import pytest

from tests.support.paths import ROOT


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="needs systemd")
@pytest.mark.parametrize("unit", ["tq-broker.service", "tq-worker@.service"])
def test_the_exposure_of_a_unit_is_below_four(unit):
    command = [
        "systemd-analyze",
        "security",
        "--offline=true",
        "--threshold=39",
        ROOT / "deploy/systemd" / unit,
    ]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert [line for line in done.stderr.splitlines() if unit in line] == [], "systemd ignored a setting"
