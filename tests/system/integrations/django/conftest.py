"""One PostgreSQL server, broker and worker for the Django project in `project/`.

This process plays the web server. Django is configured only while this package's tests run.
"""

import runpy
import sys
import uuid
from contextlib import ExitStack
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace

import django
import pytest
from django.conf import settings
from django.core.management import call_command
from django.db import connections
from django.test import modify_settings
from django.utils.functional import empty

from lab.processes import TCP_ONLY, Process, broker_address
from lab.servers import PostgresServer
from tests.support.brokers import start_broker
from tq import Client
from tq.app.sending.connection import AppConnection

PROJECT = Path(__file__).with_name("project")


class Servers:
    def __init__(self, directory, stack):
        self.directory = directory
        self.postgres = stack.enter_context(PostgresServer(fsync=False))
        broker = stack.enter_context(start_broker(directory, *TCP_ONLY))
        self.address = broker_address(broker)
        self.client = stack.enter_context(Client(self.address))
        self.env = {"STORE_DATABASE_PORT": str(self.postgres.port), "STORE_BROKER": self.address}

    def manage(self, *arguments, env=None):
        """Start `manage.py` outside the project's directory, as a service manager might."""
        return self.start(sys.executable, str(PROJECT / "manage.py"), *arguments, env=env)

    def start(self, *command, env=None):
        log_path = self.directory / f"{uuid.uuid4().hex}.log"
        return Process(command, log_path=log_path, env=self.env | (env or {}), directory=self.directory)

    def restart_postgres(self):
        self.postgres.kill()
        self.postgres.start()
        connections.close_all()

    def finished(self, task_id):
        self.client.wait_for_tasks([task_id], timeout=90)
        return self.client.get_task(task_id)


@pytest.fixture(scope="package")
def servers(tmp_path_factory):
    with ExitStack() as stack:
        yield Servers(tmp_path_factory.mktemp("django"), stack)


@pytest.fixture(scope="package")
def store(servers):
    """The project's tasks and its model."""
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(PROJECT)
        patch.setattr(AppConnection, "commit_hook", None)
        for name, value in servers.env.items():
            patch.setenv(name, value)
        values = runpy.run_path(PROJECT / "store" / "settings.py")
        settings.configure(LOGGING_CONFIG=None, **{name: values[name] for name in values if name.isupper()})
        django.setup()
        call_command("migrate", run_syncdb=True, verbosity=0)
        tasks = import_module("store.tasks")
        yield SimpleNamespace(**vars(tasks))
        tasks.app.close()
        connections.close_all()
        settings._wrapped = empty


@pytest.fixture(scope="package")
def worker(servers, store):
    with servers.manage(
        "tq_worker", "--concurrency", "2", "--worker-id", "w1", "--release", "v41"
    ) as process:
        yield process


@pytest.fixture
def without_outbox(store):
    with modify_settings(INSTALLED_APPS={"remove": "tq.integrations.django.outbox"}):
        yield
