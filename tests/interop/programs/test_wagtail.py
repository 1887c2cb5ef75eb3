"""A site from `wagtail start`, with the settings that the Django guide shows."""

import json
import re
from contextlib import ExitStack

import pytest

from lab.servers import PostgresServer
from tests.interop.programs.deployment import TIMEOUT_S, deployed
from tests.support.environments import sdk_environment
from tests.support.paths import ROOT
from tq import Client

PAGES = 15
IMAGE_FIELD = """\
    image = models.ForeignKey("wagtailimages.Image", models.SET_NULL, null=True, related_name="+")
    content_panels = [*Page.content_panels, "image"]
"""
POSTGRES = """
INSTALLED_APPS += ["django.contrib.postgres"]
DATABASES["default"] = dict(
    ENGINE="django.db.backends.postgresql", HOST="127.0.0.1", PORT={port}, NAME="tq", USER="tq"
)
"""


@pytest.fixture(scope="module")
def environment(tmp_path_factory):
    packages = ("wagtail", "psycopg[binary]")
    return sdk_environment(tmp_path_factory.mktemp("wagtail"), *packages, extras=["django"])


def append(path, text):
    path.write_text(path.read_text() + text)


def start_project(site, database=""):
    """Only the broker's address differs from the guide."""
    guide = re.search(
        r"```python\n(# settings.py\n.*?)```", (ROOT / "docs/integrations/django.md").read_text(), re.S
    )[1]
    settings, replaced = re.subn(r"tq://[\d.:]+", site.variables["BROKER_URL"], guide)
    assert replaced == 1
    site.run("wagtail", "start", "mysite", ".")
    append(site.directory / "mysite/settings/base.py", database + settings)


def call_editor(site, call):
    site.run("python", "manage.py", "shell", "-c", f"import wagtail_editor; wagtail_editor.{call}")


@pytest.mark.timeout(900)
@pytest.mark.parametrize("database", ["sqlite", "postgresql"])
def test_every_page_is_published_and_indexed(environment, tmp_path, database):
    # With one slot, the last edit is also indexed last. With four, Wagtail's tasks do not ensure that.
    titles, slots = (("Walrus", "Penguin"), 1) if database == "sqlite" else (("Penguin",), 4)
    with ExitStack() as stack:
        site = stack.enter_context(deployed(environment, tmp_path, "wagtail_editor.py"))
        client = stack.enter_context(Client(site.variables["BROKER_URL"]))
        if database == "sqlite":
            start_project(site)
        else:
            start_project(site, POSTGRES.format(port=stack.enter_context(PostgresServer(fsync=False)).port))
        append(tmp_path / "home/models.py", IMAGE_FIELD)
        site.run("python", "manage.py", "makemigrations", "home")
        site.run("python", "manage.py", "migrate")
        worker = stack.enter_context(site.start("python", "manage.py", "tq_worker"))
        worker.wait_for_event("ready", TIMEOUT_S)

        call_editor(site, f"publish({PAGES}, *{titles})")
        task_ids = [each.task_id for each in client.list_tasks(limit=1000).tasks]
        tasks = client.wait_for_tasks(task_ids, timeout=TIMEOUT_S)
        call_editor(site, "report('Walrus', 'Penguin')")

        assert json.loads((tmp_path / "statuses.json").read_text()) == [302] * (1 + PAGES * len(titles))
        assert 2 * PAGES <= len(tasks) < 1000
        assert [each.error for each in tasks if not each.succeeded] == []
        assert json.loads((tmp_path / "stored.json").read_text()) == {
            "references": PAGES,
            "found": [0, PAGES],
        }
        assert [each.capacity for each in client.workers()] == [slots]
        events = {line.get("event") for line in worker.events()}
        assert "suspect_setting" not in events and (slots > 1 or "slots_full" not in events)
