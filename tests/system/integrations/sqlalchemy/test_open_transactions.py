"""A step that leaves a write uncommitted is refused, and an open transaction ends a warm run."""

import sqlite3
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import aiosqlite
import psycopg
import pytest
from sqlalchemy import NullPool, create_engine, text

from lab.servers import PostgresServer
from tq import App, TaskFailed, current
from tq.app.open_transactions import has_open_transaction
from tq.app.running import RUNNING
from tq.app.session_writes import watch_connections
from tq.testing.inline import PollingContext

INSERT, COUNT = "INSERT INTO orders VALUES (1)", "SELECT count(*) FROM orders"
KINDS = (
    "sqlite3",
    "sqlite3 without autocommit",
    "psycopg",
    "SQLAlchemy on SQLite",
    "SQLAlchemy on PostgreSQL",
)


@pytest.fixture(scope="module")
def postgres():
    with PostgresServer(fsync=False) as server:
        yield server


class Database:
    def __init__(self, kind, path, url):
        self._kind, self._path, self._url = kind, path, url
        self.sql = text if "SQLAlchemy" in kind else str
        with closing(self.connect(autocommit=True)) as connection:
            connection.execute(self.sql("DROP TABLE IF EXISTS orders"))
            connection.execute(self.sql("CREATE TABLE orders (id int)"))

    def connect(self, *, autocommit=False):
        if self._kind == "psycopg":
            return psycopg.connect(self._url, autocommit=autocommit)
        if "SQLAlchemy" not in self._kind:
            is_explicit = autocommit or "autocommit" in self._kind
            return sqlite3.connect(self._path, **({"autocommit": autocommit} if is_explicit else {}))
        is_sqlite = "SQLite" in self._kind
        url = f"sqlite:///{self._path}" if is_sqlite else self._url.replace("://", "+psycopg://", 1)
        options = {"isolation_level": "AUTOCOMMIT"} if autocommit else {}
        return create_engine(url, poolclass=NullPool, **options).connect()

    def count(self):
        with closing(self.connect()) as connection:
            return connection.execute(self.sql(COUNT)).fetchone()[0]


@pytest.fixture(params=KINDS)
def database(request, tmp_path):
    has_server = "psycopg" in request.param or "PostgreSQL" in request.param
    url = request.getfixturevalue("postgres").url if has_server else ""
    return Database(request.param, tmp_path / "orders.db", url)


@pytest.mark.parametrize("is_captured", [False, True])
@pytest.mark.parametrize(
    ("ending", "status", "rows"),
    [
        ("nothing", "dead_letter", 0),
        ("commit", "completed", 1),
        ("commit and read", "completed", 1),
        ("autocommit", "completed", 1),
    ],
)
def test_a_step_is_saved_only_if_its_write_is_committed(tq_app, database, is_captured, ending, status, rows):
    def insert(db):
        db.execute(database.sql(INSERT))
        if ending.startswith("commit"):
            db.commit()
        if ending.endswith("read"):
            db.execute(database.sql(COUNT)).fetchall()

    @App("nowhere.invalid:1").task
    def order():
        with closing(database.connect(autocommit=ending == "autocommit")) as db:
            current().step("read", lambda: db.execute(database.sql(COUNT)).fetchall()[0][0])
            try:
                current().step("insert", *((lambda: insert(db),) if is_captured else (insert, db)))
            finally:
                db.commit()

    handle = order.send()
    tq_app.drain()

    assert (handle.status(), database.count()) == (status, rows)
    assert ("commit inside the function" in handle.info().error) is (status == "dead_letter")


@pytest.mark.parametrize("options", [{}, {"autocommit": False}])
def test_a_step_may_commit_through_aiosqlite(tq_app, tmp_path, options):
    database = Database("sqlite3", tmp_path / "orders.db", "")

    async def insert(db):
        await db.execute(INSERT)
        await db.commit()

    @App("nowhere.invalid:1").task(max_retries=0)
    async def order():
        async with aiosqlite.connect(tmp_path / "orders.db", **options) as db:
            await current().astep("insert", insert, db)

    tq_app.finish(order.send())

    assert database.count() == 1


def test_a_write_that_a_step_leaves_in_aiosqlite_is_refused(tq_app, tmp_path):
    Database("sqlite3", tmp_path / "orders.db", "")

    async def insert(db):
        await db.execute(INSERT)

    @App("nowhere.invalid:1").task
    async def order():
        async with aiosqlite.connect(tmp_path / "orders.db") as db:
            await current().astep("insert", insert, db)

    with pytest.raises(TaskFailed, match="commit inside the function"):
        tq_app.finish(order.send())


def test_a_write_of_another_task_on_a_shared_connection_is_left_alone(tq_app, tmp_path, monkeypatch):
    monkeypatch.setattr(PollingContext, "runs_alone", False)  # as in a worker
    database = Database("sqlite3", tmp_path / "orders.db", "")
    app = App("nowhere.invalid:1")

    @app.resource
    def shared():
        with closing(sqlite3.connect(tmp_path / "orders.db", check_same_thread=False)) as db:
            yield db

    def insert(db):
        db.execute(INSERT)
        db.commit()
        with ThreadPoolExecutor() as other_task:
            other_task.submit(db.execute, INSERT).result()

    @app.task
    def order():
        current().step("before the resource opens", len, [])
        current().step("insert", insert, shared.get())
        shared.get().commit()  # as the other task does

    tq_app.finish(order.send())

    assert database.count() == 2


def test_a_transaction_that_has_only_read_is_open(tq_app, database):
    watch_connections()  # as a worker does

    @App("nowhere.invalid:1").task
    def poll():
        with ExitStack() as stack:
            db = stack.enter_context(closing(database.connect()))
            drivers = [] if database.sql is text else [db]
            if isinstance(db, sqlite3.Connection) and not db.in_transaction:
                db.execute("BEGIN")
            db.execute(database.sql(COUNT)).fetchall()
            before = has_open_transaction(RUNNING.get(), drivers)
        return [before, has_open_transaction(RUNNING.get(), drivers)]

    assert tq_app.finish(poll.send()) == [True, False]


DJANGO = """
import django, tq
from contextlib import nullcontext
from django.conf import settings
from django.db import connection, transaction

settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "orders.db"}})
django.setup()
app = tq.App("nowhere.invalid:1")

def run(sql):
    with connection.cursor() as cursor:
        cursor.execute(sql)
        return cursor.fetchall()

@app.task
def order(is_inside: bool):
    with transaction.atomic() if is_inside else nullcontext():
        tq.current().step("read", run, "SELECT * FROM orders")
        tq.current().step("insert", transaction.atomic(run), "INSERT INTO orders VALUES (1)")

def test_orders(tq_app):
    run("CREATE TABLE orders (id int)")
    for is_inside, expected in ((True, ("dead_letter", 0)), (False, ("completed", 1))):
        handle = order.send(is_inside)
        tq_app.drain()
        assert (handle.status(), len(run("SELECT * FROM orders"))) == expected
"""


def test_a_step_may_not_write_inside_an_atomic_block_of_django(tmp_path):
    (tmp_path / "test_orders.py").write_text(DJANGO)
    command = [sys.executable, "-m", "pytest", "-p", "no:django"]

    report = subprocess.run(command, cwd=tmp_path, timeout=120, capture_output=True, text=True, check=False)

    assert "1 passed" in report.stdout
