import sys
from importlib import import_module
from importlib.machinery import SourceFileLoader
from importlib.util import find_spec

import pytest

from tq.worker.executors.import_watch import after_import


@pytest.fixture(autouse=True)
def library(tmp_path, monkeypatch):
    (tmp_path / "watched_library.py").write_text("VALUE = 7")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "meta_path", list(sys.meta_path))
    yield
    sys.modules.pop("watched_library", None)


def test_the_callback_follows_the_import_and_the_module_keeps_its_own_loader():
    seen = []
    after_import("watched_library", lambda: seen.append(import_module("watched_library").VALUE))
    assert find_spec("watched_library") and not seen

    module = import_module("watched_library")

    assert seen == [7]
    assert type(module.__loader__) is type(module.__spec__.loader) is SourceFileLoader


def test_a_missing_module_is_still_not_found():
    after_import("missing_library", pytest.fail)

    with pytest.raises(ModuleNotFoundError):
        import_module("missing_library")
