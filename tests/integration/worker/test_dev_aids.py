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


def test_on_a_terminal_only_text_lines_lose_the_date_and_the_worker(monkeypatch):
    monkeypatch.setattr(os, "isatty", lambda descriptor: True)
    with logged():
        logs.configure("info", logs.shortened("text"), stream := io.StringIO())
        logs.get_logger("worker").info("ready", "hello", worker_id="w1", slots=4)

    assert re.fullmatch(r"[\d:.]{12}Z INFO +worker: hello \[ready\] slots=4\n", stream.getvalue())
    assert logs.shortened("json") == "json"
