"""What `MODULE:APP` may name, and how a mistake in it is explained."""

import sys
import threading

import pytest

from tests.support.logged import logged
from tests.support.waiting import wait_until
from tq import BadRequest
from tq.app.hints import warn_once
from tq.app.loading import load_app
from tq.worker.cli import slow_import

WEB = """
import flask, tq
app = flask.Flask(__name__)
queue = alias = tq.App()
def create_app(): return app
def create_queue(timeout=None, *, unused=None):
    queue.configure(send_timeout=timeout)
    return queue
def needs_settings(settings): return queue
"""


@pytest.fixture
def write(tmp_path, monkeypatch):
    def write(source, name="webshop"):
        (tmp_path / f"{name}.py").write_text(source)
        monkeypatch.syspath_prepend(tmp_path)

    yield write
    sys.modules.pop("webshop", None)


@pytest.mark.parametrize(
    "other", ["flask.Flask(__name__)", "fastapi.FastAPI()", "lambda: 7", "{}", "None", "typer.Typer()", ""]
)
def test_a_module_alone_stands_for_its_only_app(write, other):
    write("import fastapi, flask, tq, typer\nqueue = alias = tq.App()\n" + (other and f"app = {other}"))

    assert load_app("webshop") is sys.modules["webshop"].queue


def test_a_function_that_returns_an_app_is_suggested_first(write):
    write("import tq\nqueue, web = tq.App(), {}\ndef create_queue() -> tq.App: return queue")
    with pytest.raises(BadRequest, match=r"did you mean webshop:create_queue or webshop:queue\?"):
        load_app("webshop:web")


def test_the_name_app_comes_first_and_several_others_are_listed(write):
    write("import tq\nmail, jobs = tq.App(), tq.App()")
    with pytest.raises(BadRequest, match=r"has no 'app'; did you mean webshop:mail or webshop:jobs\?"):
        load_app("webshop")

    sys.modules["webshop"].app = lambda: sys.modules["webshop"].jobs
    assert load_app("webshop") is sys.modules["webshop"].jobs


@pytest.mark.parametrize(
    ("name", "problem"),
    [
        ("app", "is Flask, not a tq.App"),
        ("create_app", "returns Flask, not a tq.App"),
        ("create_app()", "returns Flask, not a tq.App"),
        ("needs_settings", "needs other arguments to return one"),
    ],
)
def test_another_object_is_named_with_the_real_app(write, name, problem):
    write(WEB)

    with pytest.raises(BadRequest, match=rf"{problem}; did you mean webshop:queue\?"):
        load_app(f"webshop:{name}")


@pytest.mark.parametrize(("call", "timeout_s"), [("", None), ("()", None), ("(1.5, unused='a.b')", 1.5)])
def test_a_factory_may_be_written_as_a_call(write, call, timeout_s):
    write(WEB)

    assert load_app(f"webshop:create_queue{call}").send_timeout_s == timeout_s


@pytest.mark.parametrize("call", ["(", "(name)", "()()", "(**{})", "().queue"])
def test_a_call_takes_only_literals(write, call):
    write(WEB)

    with pytest.raises(BadRequest, match="only literal arguments"):
        load_app(f"webshop:create_queue{call}")


@pytest.mark.parametrize("path", ["email:app", "email", "email.tasks:app", "time:app"])
def test_a_file_with_the_name_of_a_standard_module_is_explained(write, path):
    name = path.replace(".", ":").partition(":")[0]
    write(WEB, name)

    with pytest.raises(BadRequest, match=f"{name}.py has the name of a standard module"):
        load_app(path)


@pytest.mark.parametrize(("argument", "is_warned"), [("__name__", True), ("'tq'", False), ("'b1'", False)])
def test_a_module_name_as_the_address_warns_and_a_host_does_not(write, caplog, argument, is_warned):
    warn_once.cache_clear()
    write(f"import tq\napp = tq.App({argument})")

    assert load_app("webshop")._connection.has_address
    assert ("the first argument is the broker's address" in caplog.text) == is_warned


def test_a_slow_import_logs_its_line_once(write, monkeypatch):
    monkeypatch.setattr(slow_import, "SLOW_IMPORT_S", 0.01)
    write("import tq\napp = tq.App()\ndef create(): wait(); return app")
    load_app("webshop")
    entered, report = threading.Event(), slow_import._report
    monkeypatch.setattr(slow_import, "_report", lambda *args: entered.wait() and report(*args))

    with logged() as log, slow_import.reporting_slow_import("webshop:create"):
        sys.modules["webshop"].wait = lambda: entered.set() or wait_until(lambda: log.text.endswith("\n"))
        load_app("webshop:create")

    (line,) = log.lines("slow_import")
    assert 'webshop.py", line 3' in line["exception"]
