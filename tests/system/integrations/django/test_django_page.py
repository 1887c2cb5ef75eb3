"""Runs the test in docs/integrations/django.md, in a new project with the page's settings and tasks."""

import re
import sys

from lab.builds import run
from lab.processes import program
from tests.support.paths import ROOT

PAGE = (ROOT / "docs/integrations/django.md").read_text()
MODELS = """
from django.db import models

class Order(models.Model):
    cents = models.IntegerField()
    is_paid = models.BooleanField(default=False)
"""
# pytest-django is not installed, because its plugin would load in every test run. This does what it would.
CONFTEST = """
import django
import pytest
from django.core.management import call_command
from django.db import transaction
from django.test import TestCase

django.setup()

@pytest.fixture
def django_capture_on_commit_callbacks():
    call_command("migrate", run_syncdb=True)
    with transaction.atomic():
        yield TestCase.captureOnCommitCallbacks
        transaction.set_rollback(True)
"""


def file_in_page(name):
    return re.search(rf"```python\n(# {re.escape(name)}\n.*?)```", PAGE, re.DOTALL)[1]


def test_the_pages_own_test_passes(tmp_path):
    run(sys.executable, "-m", "django", "startproject", "shop", tmp_path)
    with (tmp_path / "shop/settings.py").open("a") as settings:
        settings.write(f"INSTALLED_APPS += ['shop']\n{file_in_page('settings.py')}")
    tasks = file_in_page("shop/tasks.py")
    (tmp_path / "shop/tasks.py").write_text(tasks)
    (tmp_path / "shop/models.py").write_text(MODELS)
    (tmp_path / "conftest.py").write_text(CONFTEST)
    (tmp_path / "test_shop.py").write_text(file_in_page("test_shop.py"))

    output = run(program("pytest"), "-q", directory=tmp_path, env={"DJANGO_SETTINGS_MODULE": "shop.settings"})

    assert "1 passed" in output
