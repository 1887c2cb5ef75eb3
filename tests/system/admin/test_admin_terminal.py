"""`tq-admin` as a process: terminals, pipes, --watch and Ctrl-C."""

import json
import os
import pty
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from rich.console import Console

from lab.ports import ReservedPort
from lab.processes import TCP_ONLY, broker_address
from tests.support.admin import Admin
from tests.support.brokers import start_broker
from tests.support.waiting import DEADLINE_S
from tq.admin.main import main
from tq.admin.output.progress import progress

LEAVE_ALTERNATE_SCREEN = "\x1b[?1049l"
SHOW_CURSOR = "\x1b[?25h"


@pytest.fixture(scope="module")
def address(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """One broker for all the tests of this file."""
    directory = tmp_path_factory.mktemp("admin")
    with start_broker(directory, *TCP_ONLY) as broker:
        yield broker_address(broker)


@pytest.fixture
def admin(address: str) -> Admin:
    return Admin(address)


def test_on_a_terminal_there_are_colours(admin: Admin) -> None:
    leader, follower = pty.openpty()
    with admin.start("health", stdout=follower, stdin=follower) as process:
        os.close(follower)
        shown = os.read(leader, 4096)
        process.wait(timeout=DEADLINE_S)
    os.close(leader)
    assert b"\x1b[" in shown


def test_watch_prints_a_document_a_line_until_ctrl_c(admin: Admin) -> None:
    with admin.start("health", "--format", "json", "--watch", "0.1", stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        lines = [process.stdout.readline() for _ in range(3)]
        process.send_signal(signal.SIGINT)
        assert process.wait(timeout=DEADLINE_S) == 0
        assert process.stderr is not None
        assert process.stderr.read() == b""
    assert [json.loads(line)["status"] for line in lines] == ["healthy"] * 3


def test_watch_repaints_a_terminal_until_ctrl_c(admin: Admin) -> None:
    leader, follower = pty.openpty()
    with admin.start("queue-depth", "--watch", "0.1", stdout=follower, stdin=follower) as process:
        os.close(follower)
        shown = b""
        while shown.count(b"PRIORITY") < 3:
            shown += os.read(leader, 65536)
        process.send_signal(signal.SIGINT)
        assert process.wait(timeout=DEADLINE_S) == 0, process.stderr.read()
    os.close(leader)


@pytest.mark.parametrize("function", ["_enter_buffer", "_exit_buffer", "_write_buffer"])
def test_ctrl_c_during_a_repaint_restores_the_terminal(address, function, monkeypatch, capsys):
    original, shown = getattr(Console, function), []

    def interrupted(console):
        shown.append(capsys.readouterr().out)
        if "".join(shown).count("PRIORITY") == 2:
            monkeypatch.setattr(Console, function, original)
            raise KeyboardInterrupt
        original(console)

    monkeypatch.setattr(Console, function, interrupted)
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    monkeypatch.setenv("TERM", "xterm-256color")

    assert main(["queue-depth", "--watch", "0.1", "--broker-addr", address]) == 0

    before_last_table, _, _ = capsys.readouterr().out.rpartition("PRIORITY")
    assert LEAVE_ALTERNATE_SCREEN in before_last_table
    assert SHOW_CURSOR in before_last_table


def test_watch_survives_a_broker_restart(tmp_path: Path) -> None:
    with ReservedPort() as port, start_broker(tmp_path, *TCP_ONLY, port=port.number) as broker:
        where = broker_address(broker)
        with Admin(where).start(
            "health", "--format", "json", "--watch", "0.1", "--timeout", "0.3", stdout=subprocess.PIPE
        ) as process:
            assert process.stdout is not None
            assert process.stderr is not None
            process.stdout.readline()
            broker.stop()
            assert b"reconnecting" in process.stderr.readline()
            with start_broker(
                tmp_path, *TCP_ONLY, port=port.number, log_path=tmp_path / "second.log"
            ) as second:
                broker_address(second)
                while json.loads(process.stdout.readline())["status"] != "healthy":
                    pass
                process.send_signal(signal.SIGINT)
                assert process.wait(timeout=DEADLINE_S) == 0


def test_a_closed_pipe_is_not_an_error(admin: Admin) -> None:
    with admin.start("health", "--format", "json", "--watch", "0.1", stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        process.stdout.readline()
        process.stdout.close()
        assert process.wait(timeout=DEADLINE_S) == 0
        assert process.stderr is not None
        assert process.stderr.read() == b""


@pytest.mark.parametrize(("answer", "code", "left"), [(b"y\n", 0, 0), (b"n\n", 1, 1)])
def test_purge_prompts_on_a_terminal(admin: Admin, answer: bytes, code: int, left: int) -> None:
    queue = f"asked-{code}"
    admin.submit("--type", "t", "--queue", queue)
    leader, follower = pty.openpty()
    command = ("purge", "--status", "pending", "--older-than", "0", "--queue", queue)
    with admin.start(*command, stdin=follower, stdout=subprocess.PIPE) as process:
        os.write(leader, answer)
        _, errors = process.communicate(timeout=DEADLINE_S)
    for descriptor in (leader, follower):
        os.close(descriptor)
    assert process.returncode == code, errors
    assert b"Permanently delete 1 pending task in queue" in errors
    assert admin.document("list", "--queue", queue)["total"] == left


def test_long_work_has_a_bar_on_a_terminal_and_none_in_a_pipe(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    with progress("copying", 10) as advance:
        advance(10)
    assert capsys.readouterr().err == ""

    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    monkeypatch.setenv("FORCE_COLOR", "1")
    with progress("copying", 10) as advance:
        advance(10)
    assert "copying" in capsys.readouterr().err


@pytest.mark.parametrize(("form", "shown"), [("table", rb"caf\xe9"), ("yaml", rb'"caf\xE9"')])
def test_an_ascii_stdout_gets_escapes(
    admin: Admin, monkeypatch: pytest.MonkeyPatch, form: str, shown: bytes
) -> None:
    task_id = admin.submit("--type", "café")
    monkeypatch.setenv("PYTHONIOENCODING", "ascii")

    with admin.start("status", task_id, "--format", form, stdout=subprocess.PIPE) as process:
        out, _ = process.communicate(timeout=DEADLINE_S)

    assert (process.returncode, shown in out) == (0, True)
