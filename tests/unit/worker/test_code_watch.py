import importlib
import shutil
import sys

import pytest

from tests.support.logged import logged
from tq.worker.executors.code_watch import CodeWatch


@pytest.fixture
def release(tmp_path, monkeypatch):
    """A directory with an App's package, and a module that the App imports."""
    (tmp_path / "watched").mkdir()
    (tmp_path / "watched" / "__init__.py").write_text("import watched_helper\n")
    for name in ("watched/lazy.py", "watched_helper.py", "unrelated.py"):
        (tmp_path / name).touch()
    monkeypatch.syspath_prepend(tmp_path)
    importlib.import_module("watched")
    yield tmp_path
    del sys.modules["watched"], sys.modules["watched_helper"]


def warnings_of(watch):
    with logged("warning") as log:
        watch.check()
        watch.check()
    return [line["message"] for line in log.lines("code_changed")]


@pytest.mark.parametrize("name", ["watched/__init__.py", "watched/lazy.py", "watched_helper.py"])
def test_a_changed_file_is_reported_once(release, name):
    watch = CodeWatch("watched:app")
    (release / name).write_text("VERSION = 2\n")
    (warning,) = warnings_of(watch)
    assert warning.startswith(f"{release / name} has changed") and warning.endswith("restart the worker")


def test_a_deleted_release_is_reported_once(release):
    watch = CodeWatch("watched:app")
    shutil.rmtree(release)
    (warning,) = warnings_of(watch)
    assert "is gone" in warning


def test_a_file_that_the_app_does_not_use_may_change(release):
    watch = CodeWatch("watched:app")
    (release / "unrelated.py").write_text("VERSION = 2\n")
    assert not any(str(release) in warning for warning in warnings_of(watch))
