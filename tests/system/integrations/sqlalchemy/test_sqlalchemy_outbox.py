"""The outbox on PostgreSQL, MariaDB and SQLite, with blocking and async drivers."""

import asyncio
import signal
import subprocess
import sys
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from threading import Barrier, Event, local

import pytest
from sqlalchemy import AsyncAdaptedQueuePool, MetaData, create_engine, event, func, select
from sqlalchemy.exc import DBAPIError, IntegrityError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, scoped_session, sessionmaker

from lab.ports import ReservedPort
from lab.servers import MariaDbServer, PostgresServer
from tests.support.waiting import DEADLINE_S, async_wait_until, wait_until
from tq import (
    App,
    AsyncClient,
    BadRequest,
    Breaker,
    Client,
    Concurrency,
    Encryption,
    Offload,
    OffloadFailed,
    Rate,
)
from tq.app.sending.connection import AppConnection
from tq.integrations.outbox import relay as shared_relay
from tq.integrations.sqlalchemy import Outbox, relay

DRIVERS = {
    "postgresql": ("psycopg", "asyncpg"),
    "mysql": ("pymysql", "aiomysql"),
    "sqlite": ("pysqlite", "aiosqlite"),
}
only_sqlite = pytest.mark.parametrize("url", ["sqlite"], indirect=True)
only_postgresql = pytest.mark.parametrize("url", ["postgresql"], indirect=True)
only_mariadb = pytest.mark.parametrize("url", ["mysql"], indirect=True)
with_servers = pytest.mark.parametrize("url", ["postgresql", "mysql"], indirect=True)
ORDERED = {"concurrency": Concurrency(1, ordered=True)}

KILLED_PRODUCER = """
import os, signal, sys
from sqlalchemy import MetaData, create_engine
from sqlalchemy.orm import Session
from tq import App, Client
from tq.integrations.sqlalchemy import Outbox

url, address, moment = sys.argv[1:]
app, submit = App(address), Client.submit_tasks
outbox, note = Outbox(app, MetaData()), app.task(name="note")(lambda value: value)

def die(*args, **kwargs):
    if moment == "after":
        submit(*args, call_timeout=90)
    os.kill(os.getpid(), signal.SIGKILL)

Client.submit_tasks = die
with Session(create_engine(url)) as session, session.begin():
    outbox.send(session, note.prepare(1))
"""


@pytest.fixture(scope="module", params=DRIVERS)
def url(request, tmp_path_factory):
    with ExitStack() as stack:
        if request.param == "sqlite":
            found = f"sqlite:///{tmp_path_factory.mktemp('outbox')}/shop.db"
        else:
            server = MariaDbServer() if request.param == "mysql" else PostgresServer(fsync=False)
            found = stack.enter_context(server).url
        yield found.replace(":", f"+{DRIVERS[request.param][0]}:", 1)


class Shop:
    def __init__(self, url, address):
        class Base(DeclarativeBase): ...

        class Order(Base):
            __tablename__ = "orders"
            id: Mapped[int] = mapped_column(primary_key=True)

        self.Order, self.metadata, self.url, self.address = Order, Base.metadata, url, address
        self.app = App(address, encryption=Encryption({"k1": bytes(32)}))
        self.note = self.app.task(name="note")(lambda value: value)
        self.outbox = Outbox(self.app, Base.metadata)
        self.engine = create_engine(url)

    def send(self, session, value, **options):
        return self.outbox.send(session, self.note.options(**options).prepare(value))

    def commit(self, *values, **options):
        with Session(self.engine) as session, session.begin():
            return [self.send(session, value, **options) for value in values]

    def leave(self, *values):
        """Commit rows that only a relay can submit, because the session did not own the transaction."""
        with self.engine.begin() as connection, Session(connection) as session, session.begin():
            for value in values:
                self.send(session, value)

    def rows(self):
        with self.engine.connect() as connection:
            return connection.execute(select(self.outbox.table)).all()

    def submitted(self):
        """The argument of each task at the broker, oldest first."""
        client, decode = self.app.client, self.note.definition.decode_arguments
        tasks = reversed(client.list_tasks(limit=1000).tasks)
        return [decode(client.get_task(each.task_id, with_payload=True).payload)[0][0] for each in tasks]

    @contextmanager
    def relaying(self):
        stop = Event()
        with ThreadPoolExecutor(1) as pool:
            running = pool.submit(self.outbox.relay, self.engine, interval="10ms", stop=stop)
            try:
                yield
            finally:
                stop.set()
                running.result()


@pytest.fixture
def shop(url, tq_broker, monkeypatch):
    monkeypatch.setattr(shared_relay, "FIRST_TIMEOUT_S", DEADLINE_S)
    shop = Shop(url, tq_broker.address)
    shop.metadata.create_all(shop.engine)
    yield shop
    shop.metadata.drop_all(shop.engine)
    shop.engine.dispose()
    shop.app.close()


@pytest.fixture
async def async_engine(shop):
    engine = create_async_engine(
        shop.url.replace(*DRIVERS[shop.engine.name], 1), poolclass=AsyncAdaptedQueuePool
    )
    yield engine
    await engine.dispose()
    await shop.app.aclose()


def test_a_task_exists_once_its_transaction_has_committed(shop):
    with Session(shop.engine) as session:
        handle = shop.send(session, "plain text", queue="größe 📦", priority=7)
        session.flush()
        assert shop.submitted() == []
        assert b"plain text" not in session.scalar(select(shop.outbox.table.c.spec))
        session.commit()

    assert (handle.info().queue, handle.info().priority) == ("größe 📦", 7)
    assert (shop.submitted(), shop.rows()) == (["plain text"], [])


def test_rollbacks_savepoints_and_failed_commits_leave_no_task(shop):
    with Session(shop.engine) as session:
        shop.send(session, "never flushed")
        session.rollback()

        session.add(shop.Order(id=1))
        with session.begin_nested():
            shop.send(session, "released, then rolled back")
        session.rollback()

        shop.send(session, "before")
        with suppress(KeyError), session.begin_nested():
            with session.begin_nested():
                shop.send(session, "inside a rolled back savepoint")
            raise KeyError
        with session.begin_nested():
            shop.send(session, "released")
        assert shop.submitted() == []
        session.add(shop.Order(id=1))
        session.commit()

        session.expunge_all()
        shop.send(session, "failed")
        session.add(shop.Order(id=1))
        with pytest.raises(IntegrityError):
            session.commit()
        session.rollback()

        shop.send(session, "closed")
        session.flush()

    assert (shop.submitted(), shop.rows()) == (["before", "released"], [])


async def test_an_async_session_works_with_and_without_await(shop, async_engine):
    async with AsyncSession(async_engine) as session:
        shop.send(session, "rolled back")
        await session.flush()
        await session.rollback()
        async with session.begin():
            shop.send(session, 1)
            savepoint = await session.begin_nested()
            shop.send(session, "rolled back")
            await session.flush()
            await savepoint.rollback()
            handle = await shop.send(session, 2)

    assert await handle.astatus() == "pending"
    assert (shop.submitted(), shop.rows()) == ([1, 2], [])


@only_sqlite
async def test_a_row_holds_a_reference_to_a_large_call(shop, async_engine, tmp_path):
    value, objects = "large " * 400, tmp_path / "objects"
    app = App(shop.address, offload=Offload(objects.as_uri(), above="1KiB"))
    shop.note = app.task(name="note")(lambda value: value)

    objects.touch()  # it cannot become a directory
    with pytest.raises(OffloadFailed):
        shop.commit(value)
    objects.unlink()
    shop.leave(value)
    async with AsyncSession(async_engine) as session, session.begin():
        shop.send(session, value * 2)
        assert sum(path.is_file() for path in objects.iterdir()) == 1

    assert [len(row.spec) < 200 for row in shop.rows()] == [True]
    shop.outbox.relay(shop.engine, burst=True)
    assert sorted(shop.submitted()) == [value, value * 2]
    app.close()


async def test_an_async_relay_runs_as_a_burst_or_until_it_is_cancelled(shop, async_engine):
    shop.leave(1, 2)
    assert await shop.outbox.arelay(async_engine, burst=True) == 2

    shop.leave(3)
    running = asyncio.create_task(shop.outbox.arelay(async_engine, interval="1h"))
    await async_wait_until(lambda: not shop.rows() and not async_engine.pool.checkedout())
    running.cancel()
    with pytest.raises(asyncio.CancelledError):
        await running
    assert shop.submitted() == [1, 2, 3]


def test_a_session_inside_an_outer_transaction_follows_that_one(shop):
    with shop.engine.connect() as connection:
        connection.begin()
        with Session(connection) as session, session.begin():
            shop.send(session, "rolled back")
        connection.rollback()
        with Session(connection) as session, session.begin():
            shop.send(session, "own transaction")

    assert (shop.submitted(), shop.rows()) == (["own transaction"], [])


@pytest.mark.parametrize(("moment", "before_relay"), [("before", []), ("after", [1])])
def test_a_kill_around_the_submit_gives_exactly_one_task(shop, moment, before_relay):
    command = [sys.executable, "-c", KILLED_PRODUCER, shop.url, shop.address, moment]
    assert subprocess.run(command, timeout=DEADLINE_S).returncode == -signal.SIGKILL
    assert (shop.submitted(), len(shop.rows())) == (before_relay, 1)

    with shop.relaying():
        wait_until(lambda: not shop.rows())

    assert shop.submitted() == [1]


def test_concurrent_relays_share_the_rows_and_block_no_producer(shop, monkeypatch):
    monkeypatch.setattr(relay, "BATCH_ROWS_MAX", 10)
    shop.leave(*range(30))
    submit, seen = relay.Relay._submit, local()
    both = Barrier(2, action=lambda: shop.commit(30))

    def submit_together(self, rows):
        if not vars(seen):
            seen.has_waited = True
            both.wait(DEADLINE_S)
        submit(self, rows)

    monkeypatch.setattr(relay.Relay, "_submit", submit_together)
    with ThreadPoolExecutor(2) as pool:
        runs = [pool.submit(shop.outbox.relay, shop.engine, burst=True) for _ in range(2)]
    total = sum(run.result() for run in runs)

    assert (sorted(shop.submitted()), shop.rows()) == (list(range(31)), [])
    assert total == 30 or shop.engine.name == "sqlite", "row locks prevent repeated submits"


@with_servers
def test_an_open_transaction_delays_only_its_own_tasks(shop):
    with Session(shop.engine) as slow:
        shop.send(slow, "slow")
        slow.flush()
        shop.commit(1, 2)
        shop.leave(3, 4)

        assert shop.outbox.relay(shop.engine, burst=True) == 2
        assert shop.submitted() == [1, 2, 3, 4]


@only_sqlite
def test_a_slow_relay_does_not_delete_a_new_row_that_reuses_an_id(shop, monkeypatch):
    shop.leave(1)
    submit = relay.Relay._submit

    def submit_late(self, rows):
        monkeypatch.setattr(relay.Relay, "_submit", submit)
        shop.outbox.relay(shop.engine, burst=True)
        shop.leave(2)
        submit(self, rows)

    monkeypatch.setattr(relay.Relay, "_submit", submit_late)
    shop.outbox.relay(shop.engine, burst=True)

    assert shop.submitted() == [1, 2]


def test_commits_succeed_while_the_broker_is_down_and_a_relay_catches_up(shop, monkeypatch, caplog):
    with ReservedPort() as port, Client(f"127.0.0.1:{port.number}") as down, monkeypatch.context() as patch:
        patch.setattr(AppConnection, "client", down)
        patch.setattr(shared_relay, "FIRST_TIMEOUT_S", 0.01)
        patch.setattr(shared_relay, "SECOND_TIMEOUT_S", 0.01)
        shop.commit(1)
        shop.commit(2)

        assert "until outbox.relay(engine) runs" in caplog.text
        assert shop.outbox.relay(shop.engine, burst=True) == 0
        assert [row.rejections for row in shop.rows()] == [0, 0]

    assert shop.outbox.relay(shop.engine, burst=True) == 2
    assert shop.submitted() == [1, 2]


def test_a_rejected_row_blocks_no_other_and_is_retried(shop, caplog):
    missing = str(uuid.uuid4())
    with Session(shop.engine) as session, session.begin():
        shop.send(session, 1)
        handle = shop.send(session, "dependent", dependencies=[missing])
        shop.send(session, 2)

    (row,) = shop.rows()
    assert (row.task_id, row.rejections, shop.submitted()) == (handle.id, 1, [1, 2])
    assert missing in row.error and f"note {handle.id} was rejected" in caplog.text

    shop.note.options(task_id=missing).send(3)
    with shop.relaying():
        wait_until(lambda: not shop.rows())
    assert shop.submitted() == [1, 2, 3, "dependent"]


def test_a_large_transaction_is_submitted_in_order_and_in_batches(shop, monkeypatch):
    monkeypatch.setattr(relay, "BATCH_ROWS_MAX", 4)
    monkeypatch.setattr(shared_relay, "BATCH_BYTES_MAX", 150_000)
    values = [*range(5), *(bytes([each]) * 100_000 for each in range(3)), 5]

    shop.commit(*values)

    assert (shop.submitted(), shop.rows()) == (values, [])


@only_sqlite
def test_a_relay_outlasts_a_database_error_which_a_burst_raises(shop, caplog):
    shop.outbox.table.drop(shop.engine)
    with pytest.raises(DBAPIError, match="tq_outbox"):
        shop.outbox.relay(shop.engine, burst=True)

    with shop.relaying():
        wait_until(lambda: "cannot read the outbox" in caplog.text)
        shop.outbox.table.create(shop.engine)
        shop.leave(1)
        wait_until(lambda: shop.submitted() == [1])


@only_sqlite
def test_a_database_error_after_the_commit_does_not_reach_the_caller(shop, caplog):
    with Session(shop.engine) as session:
        event.listen(session, "after_commit", lambda _: shop.outbox.table.drop(shop.engine))
        shop.send(session, 1)
        session.commit()

    assert "no such table" in caplog.text


@only_sqlite
def test_a_flush_listener_of_a_scoped_session_can_send(shop):
    session = scoped_session(sessionmaker(shop.engine))
    event.listen(session(), "after_flush_postexec", lambda *_: shop.send(session, 1), once=True)
    session.add(shop.Order(id=1))
    session.commit()
    session.remove()

    assert shop.submitted() == [1]


@only_sqlite
def test_a_row_keeps_flow_control(shop):
    options = {
        "rate": [Rate("5/s"), Rate("90/m", name="tokens", cost="{value}")],
        "concurrency": [Concurrency(5), Concurrency(1, key="{value}", name="each")],
        "breaker": Breaker(failures=5, cooldown="30s"),
    }

    (relayed,), direct = shop.commit(3, **options), shop.note.options(**options).send(3)

    assert relayed.info().view.flow == direct.info().view.flow
    assert relayed.info().view.flow.more_rates


@only_sqlite
def test_a_reflected_table_is_taken_over(shop):
    metadata = MetaData()
    metadata.reflect(shop.engine)
    shop.outbox = Outbox(shop.app, metadata)

    shop.commit(1)

    assert shop.submitted() == [1]


@only_sqlite
async def test_a_commit_that_is_cancelled_while_it_submits_leaves_its_row(shop, async_engine, monkeypatch):
    async def cancel(*args, **kwargs):
        asyncio.current_task().cancel()
        await asyncio.Event().wait()

    async with AsyncSession(async_engine) as session:
        with monkeypatch.context() as patch, pytest.raises(asyncio.CancelledError):
            patch.setattr(AsyncClient, "submit_tasks", cancel)
            shop.send(session, 1)
            await asyncio.create_task(session.commit())
        shop.send(session, 2)
        await session.commit()

    assert await shop.outbox.arelay(async_engine, burst=True) == 1
    assert shop.submitted() == [2, 1]


def test_it_works_with_tq_app_and_an_in_memory_database(tq_app):
    shop = Shop("sqlite://", None)
    shop.metadata.create_all(shop.engine)

    (handle,) = shop.commit("x")

    assert tq_app.finish(handle) == "x"
    with Session(shop.engine) as session:
        assert session.scalar(select(func.count()).select_from(shop.outbox.table)) == 0
    shop.engine.dispose()


@only_sqlite
def test_mistakes_are_named_where_they_are_made(shop, caplog):
    call, outbox = shop.note.prepare(1), shop.outbox
    mistakes = {
        "an App and a MetaData": lambda: Outbox(shop.app, shop.Order),
        "a Session or an AsyncSession, not a sessionmaker": lambda: outbox.send(sessionmaker(), call),
        r"f.prepare\(42\), not a Signature": lambda: outbox.send(Session(), shop.note.s(1)),
        "queue": lambda: shop.send(Session(), 1, queue="two\nlines"),
        "use arelay": lambda: outbox.relay(create_async_engine("sqlite+aiosqlite://")),
        "use relay": lambda: asyncio.run(outbox.arelay(shop.engine)),
        "from 10ms to 1h": lambda: outbox.relay(shop.engine, interval=0),
    }
    for text, mistake in mistakes.items():
        with pytest.raises(BadRequest, match=text):
            mistake()

    assert Outbox(App(), shop.metadata).table is outbox.table
    assert "two Apps share the outbox table" in caplog.text
    assert Outbox(App(), MetaData(), table_name="other").table.name == "other"


@with_servers
async def test_async_drivers_submit_a_key_in_the_order_of_the_commits(shop, async_engine):
    async with async_engine.begin() as slow:
        await shop.send(slow, 2, **ORDERED)
        async with async_engine.begin() as quick:
            await shop.send(quick, 1, **ORDERED)
    async with AsyncSession(async_engine) as session, session.begin():
        shop.send(session, 3, **ORDERED)

    assert (shop.submitted(), shop.rows()) == ([1, 2, 3], [])


@with_servers
def test_concurrent_commits_follow_the_order_of_a_row_lock(shop):
    with Session(shop.engine) as session, session.begin():
        session.add(shop.Order(id=1))
    order = []

    def commit(value):
        with Session(shop.engine) as session, session.begin():
            shop.send(session, value, **ORDERED)
            session.flush()
            session.get(shop.Order, 1, with_for_update=True)
            order.append(value)

    with shop.relaying(), ThreadPoolExecutor(4) as pool:
        list(pool.map(commit, range(40)))
        wait_until(lambda: not shop.rows())

    assert shop.submitted() == order


@only_mariadb
def test_a_two_phase_transaction_is_ordered_by_its_prepare_and_then_refuses_tasks(shop):
    with Session(shop.engine, twophase=True) as session:
        shop.send(session, 2, **ORDERED)
        session.flush()
        with shop.engine.begin() as connection:
            shop.send(connection, 1, **ORDERED)
        session.prepare()
        with pytest.raises(BadRequest, match="prepared or committing; send before"):
            shop.send(session, 3)
        session.commit()

    assert shop.submitted() == [1, 2]


@with_servers
def test_an_autocommit_connection_sends_and_stays_as_it_was(shop):
    with shop.engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
        with Session(connection) as session, session.begin():
            shop.send(session, 1, **ORDERED)
        shop.send(connection, 2, **ORDERED)

        assert (shop.submitted(), len(shop.rows())) == ([1], 1)


@only_postgresql
def test_overlapping_serializable_transactions_do_not_fail_each_other(shop):
    engine = shop.engine.execution_options(isolation_level="SERIALIZABLE")
    with engine.begin() as first, engine.begin() as second:
        shop.send(first, 1, **ORDERED)
        shop.send(second, 2, **ORDERED)

    assert shop.outbox.relay(shop.engine, burst=True) == 2


@with_servers
def test_a_commit_succeeds_if_its_rows_cannot_be_renumbered(shop, caplog):
    def fail(connection, cursor, statement, parameters, *_):
        is_renumbering = statement.startswith(("UPDATE tq_outbox", "DELETE FROM tq_outbox"))
        return ("SELECT missing", ()) if is_renumbering else (statement, parameters)

    with shop.engine.begin() as connection:
        event.listen(connection, "before_cursor_execute", fail, retval=True)
        shop.send(connection, 1, **ORDERED)

    assert "keep the order of their sends" in caplog.text
    assert shop.outbox.relay(shop.engine, burst=True) == 1


@with_servers
@pytest.mark.parametrize("setup", ["SELECT 1", "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ"])
async def test_a_begin_listener_may_query_at_repeatable_read(shop, async_engine, setup):
    def query(connection):
        if connection.dialect.name == "postgresql":
            connection.exec_driver_sql(setup)
        connection.execute(select(shop.Order))

    engine = shop.engine.execution_options(isolation_level="REPEATABLE READ")
    async_engine = async_engine.execution_options(isolation_level="REPEATABLE READ")
    for each in (engine, async_engine.sync_engine):
        event.listen(each, "begin", query)
    with Session(engine) as session, session.begin():
        shop.send(session, 1)
    shop.leave(2)

    assert await shop.outbox.arelay(async_engine, burst=True) == 1
    assert shop.submitted() == [1, 2]


@only_mariadb
async def test_a_large_task_is_stored_in_parts_or_refused_with_the_settings_name(shop, async_engine):
    value = bytes(9 << 20)
    async with AsyncSession(async_engine) as session, session.begin():
        shop.send(session, value)
    assert [each == value for each in shop.submitted()] == [True]

    with shop.engine.connect() as admin:
        admin.exec_driver_sql("SET GLOBAL max_allowed_packet = 4194304")
        try:
            with shop.engine.connect() as small, pytest.raises(BadRequest, match="max_allowed_packet"):
                small.invalidate()  # only a new connection has the new limit
                shop.send(small, value)
        finally:
            admin.exec_driver_sql("SET GLOBAL max_allowed_packet = DEFAULT")


@only_postgresql
def test_a_schema_per_tenant_is_submitted_by_the_commit_and_reported_by_the_relay(shop, caplog):
    shared = Outbox(shop.app, MetaData(schema="public"))
    with shop.engine.begin() as connection:
        connection.exec_driver_sql("CREATE SCHEMA tenant; SET LOCAL search_path = tenant")
        shop.outbox.table.create(connection)
    try:
        with Session(shop.engine) as session, session.begin():
            session.connection().exec_driver_sql("SET LOCAL search_path = tenant")
            shop.send(session, 1, **ORDERED)
        with shop.engine.begin() as connection:
            connection.exec_driver_sql("SET LOCAL search_path = tenant")
            shop.send(connection, 3)
            shared.send(connection, shop.note.prepare(2))

        shop.outbox.relay(shop.engine, burst=True)
        assert shop.submitted() == [1, 2]
        assert "in the schema 'tenant'" in caplog.text and "MetaData(schema='public')" in caplog.text
        shop.outbox.relay(shop.engine.execution_options(schema_translate_map={None: "tenant"}), burst=True)
        assert shop.submitted() == [1, 2, 3]
    finally:
        with shop.engine.begin() as connection:
            connection.exec_driver_sql("DROP SCHEMA tenant CASCADE")
