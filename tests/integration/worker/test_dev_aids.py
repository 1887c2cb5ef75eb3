"""What `--dev` tells a developer, and what it leaves out."""

import io
import os
import re

import pytest
from watchfiles import Change

from tests.integration.worker.harness import worker_of_broker
from tests.support.logged import logged
from tests.support.waiting import DEADLINE_S
from tq import App, current
from tq.telemetry import logs
from tq.worker.supervision.dev import SourceFilter


def durable():
    current().step("one", int)


@pytest.mark.parametrize(
    ("function", "of_app", "of_task", "is_dev", "hints"),
    [
        (durable, {}, {}, True, 1),
        (durable, {}, {}, False, 0),
        (lambda: None, {}, {}, True, 0),
        (durable, {"replay": "lenient"}, {}, True, 0),
        (durable, {"on_exhausted": "dead_letter"}, {}, True, 0),
        (durable, {}, {"replay": "lenient"}, True, 0),
        (durable, {}, {"on_exhausted": "park"}, True, 0),
    ],
)
async def test_a_durable_task_without_either_option_gets_one_hint(
    tq_broker, function, of_app, of_task, is_dev, hints
):
    app = App(tq_broker.address, **of_app)
    task = app.task(function, name="job", **of_task)

    with logged() as log:
        async with worker_of_broker(app, tq_broker.address, tq_broker.clock, gives_hints=is_dev):
            for _ in range(2):
                await (await task.asend()).aresult(DEADLINE_S)
    app.close()
    await app.aclose()

    assert len(log.lines("deploy_options_unset")) == hints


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
