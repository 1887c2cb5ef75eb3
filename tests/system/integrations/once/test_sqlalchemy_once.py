"""`Once` keeps the shared contract, and copes with the ways in which a session can be set up."""

import asyncio
import threading
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

import pytest
from sqlalchemy import MetaData, event, text
from sqlalchemy.exc import IntegrityError
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from tests.support.waiting import DEADLINE_S, wait_until
from tests.system.integrations.once.contract import (
    Forms,
    ServerContract,
    SqlAlchemyContract,
    assert_refused,
    new_app,
    write,
)
from tests.system.integrations.once.databases import entries, query
from tq import BadRequest, Stopped, TaskFailed, current
from tq.integrations.sqlalchemy import Once, Outbox

INSERT = text("INSERT INTO entries VALUES ('paid')")


@pytest.fixture
def database():
    return "sqlite"


def start(shop, function):
    return shop.app.task(name="bill")(function).send()


def insert(session):
    session.execute(INSERT)


class TestContract(SqlAlchemyContract):
    pass


@pytest.mark.parametrize("database", ["postgresql"])
class TestServerContract(ServerContract):
    pass


class TestLease(Forms):
    def test_a_worker_that_has_lost_its_lease_does_not_call_the_function(self, tq_app, url, send):
        calls = []
        handle = send(lambda step: step("record", lambda db: calls.append(write(db))))

        def take_away(*_):
            handle.cancel(force=True)

        event.listen(Session, "after_begin", take_away)
        try:
            tq_app.drain()
        finally:
            event.remove(Session, "after_begin", take_away)

        assert (handle.status(), calls, entries(url)) == ("cancelled", [], [])

    def test_a_task_that_is_cancelled_during_the_function_writes_nothing(self, tq_app, url, send):
        def record(db):
            write(db)
            event.listen(db.session, "after_transaction_end", lambda *_: ended.set())
            ctx = current()
            # Only the flag is left to tell of a stop that the function has swallowed.
            with suppress(Stopped, asyncio.CancelledError):
                handle.cancel(force=True)
                db.block(lambda: wait_until(lambda: ctx.cancelled))

        ended = threading.Event()
        handle = send(lambda step: step("record", record))
        tq_app.drain()

        assert ended.wait(DEADLINE_S)
        assert entries(url) == query(url, "SELECT id FROM tq_once") == []


@pytest.mark.parametrize("database", ["postgresql", "sqlite"])
def test_the_task_sees_a_constraint_that_fails_in_the_commit(tq_app, shop, url, database):
    query(url, "CREATE TABLE tree (id INT PRIMARY KEY, up INT REFERENCES tree DEFERRABLE INITIALLY DEFERRED)")
    if database == "sqlite":
        event.listen(shop.engine, "checkout", lambda driver, *_: driver.execute("PRAGMA foreign_keys = ON"))

    def bill():
        with pytest.raises(IntegrityError):
            shop.step("record", lambda db: write(db) and db.execute("INSERT INTO tree VALUES (1, 2)"))
        shop.step("fall back", write, "fallback")

    tq_app.finish(start(shop, bill))

    assert entries(url) == ["fallback"]


def swallow_commit(session):
    with suppress(BadRequest):
        session.commit()


@pytest.mark.parametrize(
    "end",
    [
        Session.close,
        Session.begin,
        swallow_commit,
        lambda s: s.connection().commit(),
        lambda s: s.connection().rollback(),
    ],
)
@pytest.mark.filterwarnings("ignore:transaction already deassociated")
def test_other_ways_to_end_the_transaction_are_refused(tq_app, shop, url, end):
    handle = start(shop, lambda: shop.step("record", lambda db: write(db) and end(db.session)))

    assert_refused(tq_app, url, handle, "must not commit")


@pytest.mark.parametrize(
    ("call", "problem"),
    [
        (lambda shop: shop.once.step("record", asyncio.sleep), "a plain function"),
        (lambda shop: shop.once.astep("record", asyncio.sleep), "async_sessionmaker"),
        (lambda shop: shop.async_once.step("record", insert), "needs a sessionmaker"),
        (lambda shop: shop.async_once.astep("record", id), "async function"),
        (lambda shop: shop.once.step("record", None), "needs a function"),
        (lambda shop: Once(sessionmaker(), shop.metadata).step("record", insert), "no engine"),
    ],
)
def test_the_wrong_form_is_refused(tq_app, shop, url, call, problem):
    async def bill():
        await call(shop)

    assert_refused(tq_app, url, start(shop, bill), problem)


@pytest.mark.parametrize("is_scoped", [True, False])
def test_an_enclosing_transaction_is_refused(tq_app, shop, url, is_scoped):
    def bill():
        with shop.engine.connect() as connection:
            sessions = scoped_session(sessionmaker(connection))
            with (sessions if is_scoped else connection).begin():
                Once(sessions, shop.metadata).step("record", insert)

    assert_refused(tq_app, url, start(shop, bill), "inside another")


@pytest.mark.parametrize("database", ["postgresql"])
def test_a_test_suite_can_roll_a_step_back(tq_app, shop, url):
    with shop.engine.connect() as connection:
        connection.begin()
        once = Once(sessionmaker(connection, join_transaction_mode="create_savepoint"), shop.metadata)
        tq_app.finish(start(shop, lambda: once.step("record", insert)))
        assert connection.scalar(text("SELECT name FROM entries")) == "paid"
    assert entries(url) == []


@dataclass
class Payment:
    cents: int


def test_a_replay_needs_no_database_and_keeps_the_results_class(tq_app, shop, url):
    def record(cents: int, session: Session, *, name: str, function: str) -> Payment:
        return Payment(cents)

    def bill():
        payment = shop.once.step("record", partial(record, 5), name="n", function="f")
        current().sleep("nap", "1h")
        return payment.cents

    handle = start(shop, bill)
    tq_app.drain(raise_on_failure=True)
    query(url, "DROP TABLE tq_once")

    assert tq_app.finish(handle) == 5


def test_a_wait_in_another_branch_does_not_hide_the_doubt(tq_app, shop, url, monkeypatch):
    monkeypatch.setattr("tq.integrations.once.FIRST_PAUSE_S", 0)
    query(url, "DROP TABLE tq_once")

    async def bill():
        await asyncio.gather(current().await_signal("go"), shop.astep("record", write))

    start(shop, bill)
    with pytest.raises(TaskFailed, match=r"InDoubt.*no such table: tq_once"):
        tq_app.drain(raise_on_failure=True)


def test_a_commit_that_the_broker_cannot_save_parks_the_task(tq_app, shop, url):
    def bill():
        for _ in range(67):  # a task's steps may hold 64 MiB
            current().step("fill", bytes, 10**6)
        with suppress(Exception):
            shop.step("record", lambda db: write(db) and bytes(10**6))

    with pytest.raises(TaskFailed, match=r"parked: its history is full at .record.*it has committed"):
        tq_app.finish(start(shop, bill))
    assert entries(url) == ["paid"]


def test_the_outcome_has_a_limit(tq_app, shop, url, monkeypatch):
    monkeypatch.setattr("tq.integrations.once.OUTCOME_BYTES_MAX", 10)

    assert_refused(tq_app, url, start(shop, lambda: shop.step("record", write)), "the limit is 10")


def test_aprune_deletes_old_rows(tq_app, shop, url):
    tq_app.finish(start(shop, lambda: shop.step("record", write)))
    query(url, "UPDATE tq_once SET created_at = '2020-01-01 00:00:00'")

    assert asyncio.run(shop.async_once.aprune()) == 1


def test_only_a_valid_once_adds_a_table():
    metadata = MetaData()
    Outbox(new_app(), metadata)
    for sessions, name in ((None, "tq_once"), (Session, ""), (Session, "x" * 64), (Session, "tq_outbox")):
        with pytest.raises(BadRequest):
            Once(sessions, metadata, table_name=name)

    assert list(metadata.tables) == ["tq_outbox"]
    assert Once(Session, metadata, table_name="done").table is metadata.tables["done"]
