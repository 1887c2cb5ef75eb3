"""Which edits make a worker's code count as new."""

import importlib
import sys

import pytest

from tq.worker.code_identity import source_digest

FILES = {
    "shop_jobs/__init__.py": "import shop_prices\n",
    "shop_jobs/unused.py": "",
    "shop_prices/__init__.py": "",
    "shop_prices/tax.py": "",
    "shop_notebooks/__init__.py": "",
}


@pytest.mark.parametrize(
    ("directory", "edited", "is_new"),
    [
        ("project", "shop_jobs/unused.py", True),
        ("project", "shop_prices/tax.py", True),
        ("project", "shop_notebooks/__init__.py", False),
        ("site-packages", "shop_jobs/unused.py", True),
        ("site-packages", "shop_prices/tax.py", False),
    ],
)
def test_the_code_is_the_package_of_the_app_and_what_it_imports_of_its_project(
    tmp_path, monkeypatch, directory, edited, is_new
):
    root = tmp_path / directory
    for name, text in FILES.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    monkeypatch.syspath_prepend(root)
    try:
        importlib.import_module("shop_jobs")
        before = source_digest([], "shop_jobs:app")
        (root / edited).write_text("RATE = 2\n")
        assert (source_digest([], "shop_jobs:app") != before) == is_new
    finally:
        del sys.modules["shop_jobs"], sys.modules["shop_prices"]
