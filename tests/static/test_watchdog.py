"""A test that hangs fails, by name, and the run comes to its end."""

import subprocess
import sys
from pathlib import Path

import pytest

from lab.processes import has_ended, wait_until
from tests.static.sources import ROOT
from tests.support.waiting import DEADLINE_S

HANGING = """
import asyncio, contextlib, pathlib, subprocess, pytest, uvloop

async def never_stops():
    await asyncio.Event().wait()

@contextlib.asynccontextmanager
async def serving():
    yield
    await never_stops()

async def scenario():
    async with serving():
        pass

@pytest.fixture
def server():
    child = subprocess.Popen(["sleep", "600"], start_new_session=True)
    pathlib.Path(__file__).with_name("pid").write_text(str(child.pid))
    return child

@pytest.mark.timeout(3)
def test_on_uvloop(server):
    uvloop.run(scenario())

def test_after_it():
    pass
"""
LEAKING = """
import asyncio, uvloop

def test_leak():
    uvloop.run(asyncio.start_server(print, "127.0.0.1", 0))
"""


def test_hang_on_uvloop_is_named_its_servers_are_ended_and_the_other_tests_run(tmp_path: Path) -> None:
    done = run_pytest(tmp_path, HANGING)

    assert "1 failed, 1 passed" in done.stdout, done
    assert "test_on_uvloop hangs" in done.stderr
    assert "in never_stops" in done.stderr
    pid = int((tmp_path / "pid").read_text())
    wait_until(lambda: has_ended(pid), DEADLINE_S, what=lambda: "the end of its server")


def test_socket_left_open_on_uvloop_fails_the_run_and_does_not_hang_it(tmp_path: Path) -> None:
    done = run_pytest(tmp_path, LEAKING)

    assert "test_leak" in done.stdout and "unclosed resource" in done.stdout, done
    assert done.returncode == pytest.ExitCode.MAX_WARNINGS_ERROR


def run_pytest(directory: Path, source: str) -> subprocess.CompletedProcess[str]:
    """These tests under the project's own settings, with a short grace."""
    file = directory / "test_it.py"
    file.write_text(source)
    command = [
        *(sys.executable, "-m", "pytest", "-c", "pyproject.toml", "--rootdir", str(directory), str(file)),
        *("--disable-plugin-autoload", "-p", "timeout", "-p", "xdist", "-p", "tests.support.watchdog"),
        *("-n", "1", "--dist", "worksteal", "-o", "watchdog_grace=3", "--basetemp", str(directory / "temp")),
    ]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=DEADLINE_S)
