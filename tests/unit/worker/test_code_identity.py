"""Which edits make a worker's code count as new."""

import importlib
import sys

import pytest

from tq.worker.code_identity import code_digest

FILES = {
    "shop_jobs/__init__.py": "import shop_prices\n",
    "shop_jobs/unused.py": "",
    "shop_prices/__init__.py": "",
    "shop_prices/tax.py": "",
    "shop_reports/__init__.py": "",
    "shop_reports/pdf/fonts.py": "",
    "shop_settings.py": "",
    "shop_scripts/export.py": "",
    "shop_scripts/cache/entry.py": "",
    "shop_cards-1.0.dist-info/METADATA": "Version: 1.0\n",
    "shop_mail.egg-info/PKG-INFO": "Version: 1.0\n",
    "tq_sdk-1.0.dist-info/METADATA": "Version: 1.0\n",
}


@pytest.mark.parametrize(
    ("directory", "edited", "is_new"),
    [
        ("project", "shop_jobs/unused.py", True),
        ("project", "shop_prices/tax.py", True),
        ("project", "shop_reports/pdf/fonts.py", True),
        ("project", "shop_settings.py", True),
        ("project", "shop_scripts/export.py", True),
        ("project", "shop_scripts/cache/entry.py", False),
        ("site-packages", "shop_cards-1.0.dist-info/METADATA", True),
        ("site-packages", "shop_mail.egg-info/PKG-INFO", True),
        ("site-packages", "tq_sdk-1.0.dist-info/METADATA", False),
        ("site-packages", "shop_jobs/unused.py", True),
        ("site-packages", "shop_prices/tax.py", False),
    ],
)
def test_the_code_is_the_project_of_the_app_and_the_versions_of_its_libraries(
    tmp_path, monkeypatch, directory, edited, is_new
):
    root = tmp_path / directory
    for name, text in FILES.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    monkeypatch.syspath_prepend(root)
    try:
        importlib.import_module("shop_jobs")
        before = code_digest([], "shop_jobs:app")
        (root / edited).write_text("Version: 2.0\n")
        assert (code_digest([], "shop_jobs:app") != before) == is_new
    finally:
        del sys.modules["shop_jobs"], sys.modules["shop_prices"]
