"""Runs one of `programs` in real workers, on a private database."""

import sqlite3
import uuid
from collections import Counter
from contextlib import ExitStack, closing
from pathlib import Path

import psycopg
import pytest
from celery import Celery

from lab.processes import TCP_ONLY, Process, broker_address, program
from lab.servers import PostgresServer
from tests.support.brokers import start_broker
from tests.support.waiting import DEADLINE_S
from tq import App
from tq.app.values.serialization import pack_arguments

PROGRAMS = Path(__file__).with_name("programs")


class Database:
    """A table `items`, which is read through a connection of the test's own."""

    def __init__(self, url, connection, lock_statements):
        self.url = url
        self._connection = connection
        self._lock_statements = lock_statements
        connection.execute("DROP TABLE IF EXISTS items")
        connection.execute("CREATE TABLE items (label text)")

    def labels(self):
        return Counter(label for (label,) in self._connection.execute("SELECT label FROM items"))

    def wait_until_unlocked(self):
        for statement in (*self._lock_statements, "ROLLBACK"):
            self._connection.execute(statement)


class Site:
    """Starts a program's workers and sends its tasks, on a queue of its own."""

    def __init__(self, framework, database, address, directory, stack):
        self.queue = uuid.uuid4().hex
        self._framework = framework
        self._directory = directory
        self._stack = stack
        self._app = stack.enter_context(closing(App(address)))
        self.client = self._app.client
        self._env = {"DATABASE_URL": database.url, "TQ_BROKER_ADDR": address, "TQ_QUEUES": self.queue}
        if framework == "django":
            self._env["DJANGO_SETTINGS_MODULE"] = "django_settings"
        if framework == "celery":
            url = f"tq://{address}"
            self._celery = stack.enter_context(Celery(broker=url, backend=url, set_as_current=False))

    def new_path(self):
        return self._directory / uuid.uuid4().hex

    def start_worker(self, slots, kind="thread"):
        command = [program("tq-worker"), f"with_{self._framework}:app", "--kind", kind]
        env = self._env | {"TQ_CONCURRENCY": str(slots), "TQ_GRACEFUL_SHUTDOWN_TIMEOUT": "0"}
        return self._stack.enter_context(
            Process(command, log_path=self.new_path(), env=env, directory=PROGRAMS)
        )

    def send(self, name, *args):
        if self._framework == "celery":
            return self._celery.send_task(name, args, queue=self.queue).id
        payload = pack_arguments(args, {}, of=name)
        return self.client.submit_task(name, payload, queue=self.queue, max_retries=0)

    def result(self, task_id):
        if self._framework == "celery":
            return self._celery.AsyncResult(task_id).get(DEADLINE_S)
        return self._app.handle(task_id).result(DEADLINE_S)


@pytest.fixture(scope="module")
def address(tmp_path_factory):
    with start_broker(tmp_path_factory.mktemp("broker"), *TCP_ONLY) as broker:
        yield broker_address(broker)


@pytest.fixture(scope="module")
def postgres():
    with PostgresServer(fsync=False) as server:
        yield server


@pytest.fixture
def database(dialect, request, tmp_path):
    if dialect == "sqlite":
        path = tmp_path / "items.db"
        with closing(sqlite3.connect(path, timeout=30, isolation_level=None)) as connection:
            yield Database(f"sqlite:///{path}?timeout=60", connection, ["BEGIN EXCLUSIVE"])
    else:
        url = request.getfixturevalue("postgres").url
        with psycopg.connect(url, autocommit=True, options="-c lock_timeout=30s") as connection:
            yield Database(url.replace(":", "+psycopg:", 1), connection, ["BEGIN", "LOCK TABLE items"])


@pytest.fixture
def site(framework, database, address, tmp_path):
    with ExitStack() as stack:
        yield Site(framework, database, address, tmp_path, stack)
