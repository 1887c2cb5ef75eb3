"""A project from `django-admin startproject`, which has SQLite, with the settings that the guide shows."""

import re
import sys
import uuid

import pytest

from lab.builds import run
from lab.processes import program
from tests.support.paths import ROOT
from tests.support.waiting import DEADLINE_S, wait_until
from tq import Client
from tq.messages import CreateNamespace

GUIDE = re.search(
    r"```python\n(# settings.py\n.*?)```", (ROOT / "docs/integrations/django.md").read_text(), re.S
)[1]
TASKS = """
from django.contrib.auth.models import Group
from django.db import transaction
from django_tasks import task

@task
def add_group(name):
    if not Group.objects.filter(name=name).exists():  # fails if another task does the same meanwhile
        Group.objects.create(name=name)

def view(name):
    with transaction.atomic():
        Group.objects.create(name=f"request {Group.objects.count()}")
        return [add_group.enqueue(name).id for _ in range(4)]
"""
REQUESTS = """
from shop.tasks import view
print(*(task_id for number in range(25) for task_id in view(f"task {number}")))
"""


@pytest.fixture
def project(servers, tmp_path):
    """Create it in `tmp_path`, with a namespace of its own. Yields a client of that."""
    run(sys.executable, "-m", "django", "startproject", "shop", tmp_path)
    address = f"{servers.address}/n{uuid.uuid4().hex[:12]}"
    servers.client.call(CreateNamespace(address.partition("/")[2]))
    settings = tmp_path / "shop/settings.py"
    settings.write_text(settings.read_text() + re.sub(r"tq://[\d.:]+", f"tq://{address}", GUIDE))
    (tmp_path / "shop/tasks.py").write_text(TASKS)
    with Client(address) as client:
        yield client


def warnings_of(worker):
    return [line["message"] for line in worker.events() if line.get("event") == "suspect_setting"]


@pytest.mark.parametrize("flags", [(), ("--concurrency", "auto")], ids=["default", "auto"])
def test_requests_and_tasks_that_write_together_all_succeed(servers, project, tmp_path, flags):
    manage = (sys.executable, str(tmp_path / "manage.py"))
    run(*manage, "migrate")
    with servers.start(*manage, "tq_worker", *flags) as worker:
        worker.wait_for_event("ready")

        task_ids = run(*manage, "shell", "--verbosity", "0", "-c", REQUESTS).split()

        tasks = project.wait_for_tasks(task_ids, DEADLINE_S)
        assert [(each.status, len(each.attempts)) for each in tasks] == [("completed", 1)] * 100
        assert [each.capacity for each in project.workers()] == [1]
        assert warnings_of(worker) == []


def test_a_given_concurrency_wins_and_tq_worker_warns_of_every_database(servers, project, tmp_path):
    with (tmp_path / "shop/settings.py").open("a") as settings:
        settings.write("DATABASES['old'] = {'ENGINE': 'django.db.backends.sqlite3', 'NAME': ':memory:'}\n")
    command = (program("tq-worker"), "tq.integrations.django:app", "--concurrency", "4", "--processes", "2")
    env = {"PYTHONPATH": str(tmp_path), "DJANGO_SETTINGS_MODULE": "shop.settings"}

    with servers.start(*command, env=env) as worker:
        wait_until(lambda: [each.capacity for each in project.workers()] == [4, 4], what=worker.log_tail)
        wait_until(lambda: len(warnings_of(worker)) == 4, what=worker.log_tail)

    slots, memory = sorted(set(warnings_of(worker)))
    assert "DATABASES['default']" in slots and "several tasks at once" in slots
    assert "DATABASES['old'] is in memory" in memory
