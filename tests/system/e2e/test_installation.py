"""Run the documented install commands as printed. They need a package index."""

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from lab.processes import program
from tests.support.environments import find_python, uv
from tests.support.paths import ROOT
from tests.system.e2e.newcomer import blocks_of

WITH_UV = blocks_of("README.md")[1].text
(WITH_PIP,) = re.findall(r"`(python3.14 -m venv .*?)`", (ROOT / "README.md").read_text())
DEPENDENCIES = "python3.14 -m venv --without-pip .venv && uv pip install --python .venv -r pyproject.toml"
"""pip would take a minute to unpack them. It still checks them, and builds and installs tq."""
INSTALL_SECONDS_MAX = 900
INSTALLED = ("tq", "pyproject.toml", "README.md", "LICENSE")
"""What an installation is made of."""


@pytest.fixture
def with_uv(tmp_path_factory):
    """The environment of a user who has uv and Python 3.14 on PATH."""
    directory = tmp_path_factory.mktemp("bin")
    (directory / "uv").symlink_to(program("uv"))
    (directory / "python3.14").symlink_to(Path(find_python("3.14")).resolve())
    kept = {name: value for name, value in os.environ.items() if not name.startswith(("MAKE", "VIRTUAL_ENV"))}
    path = f"{directory}{os.pathsep}{os.environ['PATH']}"
    return kept | {"PATH": path, "UV_SYSTEM_CERTS": "1", "UV_PYTHON_DOWNLOADS": "never"}


def make_without_a_python(venv, env):
    command = [shutil.which("make"), f"{venv}/bin/python", f"VENV={venv}", "PYTHON=", "PYTHONS=false"]
    return subprocess.run(command, cwd=ROOT, env=env, capture_output=True, text=True, check=False)


def test_make_gets_a_python_with_pip_through_uv(tmp_path, with_uv):
    done = make_without_a_python(tmp_path / "venv", with_uv)

    assert done.returncode == 0, done.stderr
    assert "uv = " in (tmp_path / "venv/pyvenv.cfg").read_text()
    assert (tmp_path / "venv/bin/pip").exists()


def test_make_says_what_to_run_without_uv(tmp_path):
    done = make_without_a_python(tmp_path / "venv", {"PATH": str(tmp_path)})

    assert done.returncode != 0
    assert "pipx install uv" in done.stderr


@pytest.mark.long("pythons")
@pytest.mark.parametrize("python", ["3.11", "3.14"])
@pytest.mark.parametrize("platform", ["x86_64-apple-darwin", "aarch64-apple-darwin"])
def test_the_pins_need_no_compiler_on_a_mac(platform, python):
    resolved = uv(
        *("pip", "compile", ROOT / "pyproject.toml", "--extra=dev", "-c", ROOT / "constraints.txt"),
        *("--python-platform", platform, "--python-version", python),
        *("--only-binary=:all:", "--no-binary=pysyncobj"),  # which is pure Python
    )

    assert "cryptography==" in resolved


@pytest.mark.timeout(INSTALL_SECONDS_MAX + 30)
@pytest.mark.parametrize(
    "install",
    [
        pytest.param(WITH_UV, id="uv"),
        pytest.param(f"{DEPENDENCIES} && {WITH_PIP}", id="pip"),
        pytest.param(WITH_PIP, id="pip alone", marks=pytest.mark.long("pythons")),
    ],
)
def test_the_install_commands_give_the_three_programs(install, tmp_path: Path, with_uv) -> None:
    for name in INSTALLED:
        source = ROOT / name
        if source.is_dir():
            shutil.copytree(source, tmp_path / name, ignore=shutil.ignore_patterns("__pycache__"))
        else:
            shutil.copy(source, tmp_path / name)

    script = (
        f"set -e\n{install}\nfor name in broker worker admin; do $VIRTUAL_ENV/bin/tq-$name --version; done"
    )
    done = subprocess.run(
        ["sh", "-c", script],
        cwd=tmp_path,
        env=with_uv | {"PIP_NO_COMPILE": "1"},  # half of the time, and nothing is imported twice here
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
