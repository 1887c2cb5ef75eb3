"""The demo, as `make demo` runs it."""

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from lab.processes import Process
from tests.support.paths import ROOT
from tests.support.waiting import wait_until

DEMO_SECONDS_MAX = 240
WITHOUT_A_KILL = """
import atexit, sys
from unittest.mock import patch
from examples.demo.__main__ import Cluster, Workers, main
from lab.processes import Process

def kill_later(process):
    atexit.register(lambda: Process.kill(process))

owner = Cluster if sys.argv[1] == "leader" else Workers
name = f"kill_{sys.argv[1]}"
harmless = patch.multiple("lab.processes.Process", send=lambda *_: None, kill=kill_later)
setattr(owner, name, harmless(getattr(owner, name)))
sys.exit(main())
"""
WITH_A_SLOW_WORKER = """
import signal, sys, threading
from examples.demo.__main__ import Workers, main

def hold_and_pause(self, name, hold=Workers.hold):
    held = hold(self, name)
    holder = self._processes[held.info().worker_id]
    holder.send(signal.SIGSTOP)
    threading.Timer(4, holder.send, [signal.SIGCONT]).start()
    return held

Workers.hold = hold_and_pause
sys.exit(main())
"""


@pytest.mark.timeout(DEMO_SECONDS_MAX + 30)
def test_demo_succeeds_and_cleans_up(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "examples.demo"]
    environment = os.environ | {"TMPDIR": str(tmp_path)}
    demo = subprocess.run(
        command, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=DEMO_SECONDS_MAX
    )

    last = demo.stdout.splitlines()[-1]
    found = re.fullmatch(
        r"demo: (\d+) tasks, (\d+) completed, (\d+) dead-lettered as expected, 0 lost, 0 wrong", last
    )
    assert demo.returncode == 0, demo.stdout + demo.stderr
    assert found, last
    total, completed, dead_lettered = map(int, found.groups())
    assert total == completed + dead_lettered
    assert total > 500  # its input is the standard library, which Debian ships without the tests
    assert dead_lettered == 4
    failover = re.search(r"leader (n\d); (n\d) took over, and sends paused for [\d.]+ s", demo.stdout)
    assert failover and failover[1] != failover[2]
    assert f"restarted {failover[1]}, which has caught up" in demo.stdout
    assert re.search(r"ran again: [1-9]", demo.stdout)
    assert list(tmp_path.iterdir()) == []
    assert _processes_in(tmp_path) == []


def test_ctrl_c_leaves_no_process(tmp_path: Path) -> None:
    with _start(tmp_path, "-m", "examples.demo") as demo:
        wait_until(lambda: "two workers" in demo.log_tail(), what=demo.log_tail)
        assert len(_processes_in(tmp_path)) >= 5

        demo.send(signal.SIGINT)

        assert demo.wait() == 130, demo.log_tail()
    wait_until(lambda: not _processes_in(tmp_path))


@pytest.mark.long("hosts")
@pytest.mark.parametrize(
    ("fault", "problem"), [("leader", "caused no election"), ("holder", "interrupted no task")]
)
def test_the_demo_fails_if_a_kill_hits_nothing(tmp_path: Path, fault: str, problem: str) -> None:
    with _start(tmp_path, "-c", WITHOUT_A_KILL, fault) as demo:
        assert demo.wait(DEMO_SECONDS_MAX) == 1

    assert problem in demo.log_tail()
    wait_until(lambda: not _processes_in(tmp_path))


@pytest.mark.long("hosts")
def test_the_demo_waits_for_its_worker_to_find_the_new_leader(tmp_path: Path) -> None:
    with _start(tmp_path, "-c", WITH_A_SLOW_WORKER) as demo:
        assert demo.wait(DEMO_SECONDS_MAX) == 0, demo.log_tail()


def test_make_demo_runs_the_demo() -> None:
    dry = subprocess.run(
        ["make", "--no-print-directory", "--dry-run", "demo"],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=True,
    )

    assert dry.stdout.splitlines()[-1].endswith("-m examples.demo")


def _start(directory: Path, *arguments: str) -> Process:
    env = {"TMPDIR": str(directory)}
    return Process([sys.executable, *arguments], log_path=directory / "log", env=env, directory=ROOT)


def _processes_in(directory: Path) -> list[psutil.Process]:
    """Everything that the demo starts inherits its TMPDIR."""
    processes = psutil.process_iter(["environ"])
    return [each for each in processes if (each.info["environ"] or {}).get("TMPDIR") == str(directory)]
