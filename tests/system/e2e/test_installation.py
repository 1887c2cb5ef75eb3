"""Run the documented install commands as printed. They need a package index."""

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from lab.builds import run
from lab.ports import ReservedPort
from lab.processes import program
from tests.support.environments import find_python, uv
from tests.support.paths import ROOT
from tests.system.e2e.newcomer import Newcomer, blocks_of
from tq.version import VERSION

_, WITH_UV, TASK, DEV, SEND, *_ = blocks_of("README.md")
(WITH_PIP,) = (
    each for each in blocks_of("docs/installation.md") if each.text.startswith("python3.14 -m venv")
)
INSTALL_SECONDS_MAX = 900

pytestmark = pytest.mark.timeout(INSTALL_SECONDS_MAX + 30)


@pytest.fixture
def with_uv(tmp_path_factory):
    """The environment of a user who has uv, whose default Python is 3.15, and who has no tq on PATH."""
    directory = tmp_path_factory.mktemp("bin")
    (directory / "uv").symlink_to(program("uv"))
    for name, version in (("python3.14", "3.14"), ("python3.15", "3.15"), ("python3", "3.15")):
        (directory / name).symlink_to(Path(find_python(version)).resolve())
    kept = {name: value for name, value in os.environ.items() if not name.startswith(("MAKE", "VIRTUAL_ENV"))}
    return kept | {
        "PATH": f"{directory}{os.pathsep}{os.defpath}",
        "UV_TOOL_DIR": str(tmp_path_factory.mktemp("tools")),
        "UV_TOOL_BIN_DIR": str(directory),
        "UV_SYSTEM_CERTS": "1",
        "UV_PYTHON_DOWNLOADS": "never",
        "PIP_NO_COMPILE": "1",  # half of pip's time
    }


def make_without_a_python(venv, env):
    command = [shutil.which("make"), f"{venv}/bin/python", f"VENV={venv}", "PYTHON=false"]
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
@pytest.mark.parametrize("platform", ["x86_64-apple-darwin", "aarch64-apple-darwin"])
def test_the_pins_need_no_compiler_on_a_mac(platform):
    resolved = uv(
        *("pip", "compile", ROOT / "pyproject.toml", "--extra=dev", "-c", ROOT / "constraints.txt"),
        *("--python-platform", platform, "--python-version", "3.14"),
        *("--only-binary=:all:", "--no-binary=pysyncobj"),  # which is pure Python
    )

    assert "cryptography==" in resolved


@pytest.fixture
def clone(tmp_path):
    """A repository with what an installation is made of. Its path has a space, as on many desktops."""
    directory = tmp_path / "my tq"
    for name in ("tq", "packaging/sdk"):
        shutil.copytree(ROOT / name, directory / name, ignore=shutil.ignore_patterns("__pycache__", "build"))
    for name in ("pyproject.toml", "README.md", "LICENSE", ".python-version"):
        shutil.copy(ROOT / name, directory)
    git = ("git", "-c", "user.name=tq", "-c", "user.email=tq@example.com")
    for arguments in (["init"], ["add", "."], ["commit", "--message", "tq"]):
        run(*git, *arguments, directory=directory)
    return directory


def shell(script, directory, env):
    return subprocess.run(
        ["bash", "-ec", script],
        cwd=directory,
        env=env,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=INSTALL_SECONDS_MAX,
        check=False,
    )


@pytest.mark.parametrize(
    "install", [WITH_UV, pytest.param(WITH_PIP, marks=pytest.mark.long("pythons"))], ids=["uv", "pip"]
)
def test_the_quick_start_works_where_the_default_python_is_3_15(install, clone, with_uv):
    done = shell(f"{install.text}echo $PATH", clone, with_uv)
    assert done.returncode == 0, done.stdout + done.stderr
    directory = clone.with_name("mail")
    (directory / "mail.py").write_text(TASK.text)

    with Newcomer(directory, path=done.stdout.splitlines()[-1]) as newcomer:
        newcomer.start_dev(DEV.text)

        assert newcomer.shell(SEND.text) == SEND.text.partition("  # ")[2]
        assert newcomer.shell("python --version").startswith("Python 3.15.")


def test_pip_on_3_15_refuses_the_broker_in_one_line(clone, with_uv):
    done = shell("python3 -m venv ../env; ../env/bin/pip install --no-deps .", clone, with_uv)

    assert "requires a different Python: 3.15" in done.stderr.splitlines()[-1]


SOURCES = {
    "checkout": "./packaging/sdk",
    "git": '"git+file://${PWD// /%20}#subdirectory=packaging/sdk"',
    "wheel": "../wheels/tq_sdk-*.whl",
}


@pytest.mark.parametrize("source", SOURCES)
@pytest.mark.parametrize("installer", ["uv pip", pytest.param("pip", marks=pytest.mark.long("pythons"))])
def test_dev_without_a_broker_prints_a_command_that_installs_one(installer, source, clone, with_uv):
    script = "python3 -m venv ../env; . ../env/bin/activate\n"
    if source == "wheel":
        script += "for each in . packaging/sdk; do uv build --wheel --out-dir ../wheels $each; done\n"
    script += f"{installer} install {SOURCES[source]}; cd ..; tq-worker --dev"
    with ReservedPort() as port:
        refusal = shell(script, clone, with_uv | {"TQ_BROKER_ADDR": f"127.0.0.1:{port.number}"})
    commands = re.findall(r"install the broker with `(.*?)` \[", refusal.stdout + refusal.stderr)
    assert len(commands) == 1, refusal

    done = shell(f"{commands[0]}; tq-broker --version", clone.parent, with_uv)

    assert done.stdout.split() == ["tq-broker", VERSION], done.stderr
