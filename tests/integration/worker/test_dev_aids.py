"""What `--dev` tells a developer, and what it leaves out."""

import io
import os
import re

from watchfiles import Change

from tests.support.logged import logged
from tq.telemetry import logs
from tq.worker.supervision.dev import SourceFilter


def test_an_installed_package_causes_no_reload(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    names = ["shop/jobs.py", "venv/lib/python3.11/site-packages/six.py", "notes.txt"]

    assert [name for name in names if SourceFilter()(Change.modified, str(tmp_path / name))] == names[:1]


def test_a_package_on_pythonpath_causes_a_reload(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join([".", "lib/site-packages"]))
    names = ["lib/site-packages/shop/jobs.py", "venv/lib/python3.11/site-packages/six.py"]

    assert [name for name in names if SourceFilter()(Change.modified, str(tmp_path / name))] == names[:1]


def test_lines_that_a_script_reads_stay_whole(capfd):
    with logged():
        logs.configure("info", logs.shortened("text"))
        logs.get_logger("worker").info("ready", "hello", worker_id="w1")

    assert re.fullmatch(r"[\d-]{10}T.* \[ready\] worker_id=w1\n", capfd.readouterr().out)


def test_on_a_terminal_only_text_lines_are_short(monkeypatch):
    monkeypatch.setattr(os, "isatty", lambda descriptor: True)
    with logged():
        logs.configure("info", logs.shortened("text"), stream := io.StringIO())
        logs.get_logger("worker").info("ready", "hello", worker_id="w1", slots=4)

    assert re.fullmatch(r"[\d:]{8} hello slots=4\n", stream.getvalue())
    assert logs.shortened("json") == "json"


def test_a_short_line_shows_an_errors_message_once(monkeypatch):
    monkeypatch.setattr(os, "isatty", lambda descriptor: True)
    error = (
        'KeyError: 7\n\nTraceback (most recent call last):\n  File "shop.py", line 3, in bill\nKeyError: 7'
    )
    with logged():
        logs.configure("info", logs.shortened("text"), stream := io.StringIO())
        logs.get_logger("worker").warning(
            "task_failed", "bill raised", task_id="0" * 28 + "1234abcd", exception=error
        )

    assert stream.getvalue().splitlines()[0][8:] == " …1234abcd WARNING bill raised [task_failed]"
    assert stream.getvalue().count("KeyError: 7") == 1
