"""`outbox.send` from every event of every kind of session: it ends in a task, or it raises."""

import sqlite3
from contextlib import suppress
from itertools import count

import pytest
from sqlalchemy import event, select
from sqlalchemy.exc import IntegrityError, InvalidRequestError, OperationalError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, scoped_session, sessionmaker

from tests.integration.outboxes.applications import engine_for, use_savepoints
from tests.support.waiting import DEADLINE_S
from tq import App, BadRequest, Concurrency
from tq.integrations.outbox import relay as shared_relay
from tq.integrations.sqlalchemy import Outbox, relay

SESSION_EVENTS = [
    *("after_transaction_create", "after_begin", "before_flush", "after_flush", "after_flush_postexec"),
    *("before_commit", "after_commit", "after_rollback", "after_soft_rollback", "after_transaction_end"),
    *("transient_to_pending", "pending_to_persistent", "persistent_to_deleted", "do_orm_execute"),
]
MAPPER_EVENTS = [f"{when}_{what}" for when in ("before", "after") for what in ("insert", "update", "delete")]
ENGINE_EVENTS = ["commit"]
ALWAYS_REFUSED = {"after_rollback", "commit"}
SOMETIMES_REFUSED = {"after_soft_rollback", "after_transaction_end", "between steps"}

pytestmark = pytest.mark.filterwarnings("error::sqlalchemy.exc.SAWarning")


class Shop:
    def __init__(self, url, address):
        class Base(DeclarativeBase): ...

        class Order(Base):
            __tablename__ = "orders"
            id: Mapped[int] = mapped_column(primary_key=True)
            cents: Mapped[int] = mapped_column(default=0)

        self.Order, self.app, self.engine = Order, App(address), engine_for(url)
        self.note = self.app.task(name="note", concurrency=Concurrency(1, ordered=True))(lambda value: value)
        self.outbox = Outbox(self.app, Base.metadata)
        Base.metadata.create_all(self.engine)

    def send(self, target, value):
        return self.outbox.send(target, self.note.prepare(value))

    def submitted(self):
        client, decode = self.app.client, self.note.definition.decode_arguments
        tasks = reversed(client.list_tasks(limit=1000).tasks)
        return [decode(client.get_task(each.task_id, with_payload=True).payload)[0][0] for each in tasks]


@pytest.fixture
def shop(tq_broker, tmp_path, monkeypatch):
    monkeypatch.setattr(shared_relay, "FIRST_TIMEOUT_S", DEADLINE_S)
    shop = Shop(f"sqlite:///{tmp_path}/shop.db", tq_broker.address)
    yield shop
    shop.engine.dispose()
    shop.app.close()


@pytest.fixture
async def async_engine(shop):
    engine = create_async_engine(shop.engine.url.set(drivername="sqlite+aiosqlite"))
    use_savepoints(engine.sync_engine)
    yield engine
    await engine.dispose()
    await shop.app.aclose()


class Tour:
    """Takes a session through all its states, and sends from one event, once in each step."""

    def __init__(self, shop, place):
        self.shop, self.place, self.ids = shop, place, count(1)
        self.expected, self.refused = [], []
        self.step_name, self.doomed, self.is_armed = "", None, False

    def run(self, session, target=None):
        self.session, self.target = session, target or session
        if self.place in SESSION_EVENTS:
            event.listen(session, self.place, self.send)
        elif self.place in MAPPER_EVENTS:
            event.listen(self.shop.Order, self.place, self.send)
        elif self.place in ENGINE_EVENTS:
            event.listen(session.bind, self.place, lambda _: session.in_transaction() and self.send())
        self.commit_changes()
        self.use_savepoints()
        self.abandon("rollback", session.rollback)
        self.abandon("close", session.close)
        self.fail_a_flush()
        self.step("last commit", session.commit, is_last=True)

    def commit_changes(self):
        session = self.session
        self.begin("changes")
        order = self.add()
        self.step("insert", session.flush)
        order.cents = 1
        self.step("update by autoflush", lambda: session.execute(select(self.shop.Order)))
        session.delete(order)
        self.step("delete by commit", session.commit)

    def use_savepoints(self):
        self.begin("savepoints")
        for method in ("commit", "rollback"):
            self.add()
            self.doomed = "savepoint" if method == "rollback" else None
            savepoint = self.step(f"savepoint to {method}", self.session.begin_nested)
            self.add()
            self.step(f"flush before {method}", self.session.flush)
            self.step(f"{method} of savepoint", getattr(savepoint, method))
        self.doomed = None
        self.step("commit after savepoints", self.session.commit)

    def abandon(self, name, end):
        self.start_doomed(name)
        self.step(f"flush before the {name}", self.session.flush)
        self.doomed = None
        self.step(name, end)

    def fail_a_flush(self):
        def flush():
            with suppress(IntegrityError):
                self.session.flush()
            self.doomed = None  # from here on, only an error is right

        self.start_doomed("failure")
        self.session.add(self.shop.Order(id=2))
        self.step("failed flush", flush)
        self.step("rollback after failure", self.session.rollback)
        self.begin("the end")

    def start_doomed(self, name):
        if self.session.in_transaction():
            self.step(f"commit before the {name}", self.session.commit, is_last=True)
        self.doomed = "transaction"
        self.begin(name)
        self.add()

    def begin(self, name):
        self.step(f"begin {name}", lambda: self.session.in_transaction() or self.session.begin())

    def add(self):
        order = self.shop.Order(id=next(self.ids))
        self.step(f"add {order.id}", lambda: self.session.add(order))
        return order

    def step(self, name, action, is_last=False):
        self.step_name, self.is_armed = name, True
        result = action()
        if self.place == "between steps" and not is_last:
            self.send()
        self.is_armed = False
        return result

    def send(self, *arguments):
        if not self.is_armed:
            return
        self.is_armed = False
        is_new_savepoint = self.place == "after_transaction_create" and arguments[1].nested
        is_in_savepoint = is_new_savepoint or self.session.in_nested_transaction()
        try:
            self.shop.send(self.target, self.step_name)
        except (BadRequest, InvalidRequestError) as error:
            assert any(advice in str(error) for advice in ("send before", "send after", "session.begin()"))
            self.refused.append(self.step_name)
        else:
            if not (self.doomed == "transaction" or (self.doomed and is_in_savepoint)):
                self.expected.append(self.step_name)

    def check(self):
        assert self.shop.submitted() == self.expected
        assert bool(self.refused) == (self.place in ALWAYS_REFUSED | SOMETIMES_REFUSED), self.refused
        assert bool(self.expected) == (self.place not in ALWAYS_REFUSED)


@pytest.fixture(params=[*SESSION_EVENTS, *MAPPER_EVENTS, *ENGINE_EVENTS, "between steps"])
def tour(request, shop):
    return Tour(shop, request.param)


@pytest.mark.parametrize("autobegin", [True, False])
def test_a_scoped_session_sends_or_raises(shop, tour, autobegin):
    scoped = scoped_session(sessionmaker(shop.engine, autobegin=autobegin))
    tour.run(scoped(), scoped)
    scoped.remove()

    tour.check()


async def test_an_async_session_sends_or_raises(tour, async_engine):
    async with AsyncSession(async_engine) as session:
        await session.run_sync(tour.run, session)

    tour.check()


@pytest.mark.parametrize("tour", [*SESSION_EVENTS, *MAPPER_EVENTS, "between steps"], indirect=True)
def test_a_session_in_an_outer_transaction_sends_or_raises(shop, tour):
    with shop.engine.begin() as outer, Session(outer, join_transaction_mode="create_savepoint") as session:
        tour.run(session)
        assert shop.submitted() == []
    shop.outbox.relay(shop.engine, burst=True)

    tour.check()


@pytest.mark.parametrize("name", ["after_commit", "after_transaction_end"])
def test_a_listener_can_send_after_the_commit_of_a_begin_block(shop, name):
    with Session(shop.engine) as session, session.begin():
        event.listen(session, name, lambda *_: session.info.clear() or shop.send(session, 1))

    assert shop.submitted() == [1]


def test_a_commit_raises_if_it_cannot_store_what_was_sent_after_it(shop):
    shop.outbox.table.drop(shop.engine)
    with Session(shop.engine) as session, pytest.raises(OperationalError, match="session has committed"):
        event.listen(session, "after_commit", lambda _: shop.send(session, 1))
        session.commit()


def test_expunge_all_drops_no_task(shop):
    with Session(shop.engine) as session, session.begin():
        for value in (1, 2):
            shop.send(session, value)
            session.expunge_all()

    assert shop.submitted() == [1, 2]


def test_a_session_that_is_closed_for_good_raises(shop):
    session = Session(shop.engine, close_resets_only=False)
    session.close()

    with pytest.raises(InvalidRequestError, match="permanently closed"):
        shop.send(session, 1)


def test_a_row_follows_the_transaction_of_a_connection(shop):
    with shop.engine.connect() as connection:
        shop.send(connection, "rolled back")
        connection.rollback()
        handle = shop.send(connection, 1)
        with suppress(KeyError), connection.begin_nested():
            shop.send(connection, "rolled back")
            raise KeyError
        connection.commit()

    assert shop.outbox.relay(shop.engine, burst=True) == 1
    assert (shop.submitted(), handle.status()) == ([1], "pending")


async def test_a_row_follows_the_transaction_of_an_async_connection(shop, async_engine):
    async with async_engine.connect() as connection:
        await shop.send(connection, "rolled back")
        await connection.rollback()
        handle = await shop.send(connection, 1)
        await connection.commit()

    assert await shop.outbox.arelay(async_engine, burst=True) == 1
    assert (shop.submitted(), await handle.astatus()) == ([1], "pending")


def leave(shop, *values):
    with shop.engine.begin() as connection:
        for value in values:
            shop.send(connection, value)


def commit(shop, value):
    with Session(shop.engine) as session, session.begin():
        shop.send(session, value)


def test_a_commit_takes_along_the_earlier_rows_of_its_key_unless_they_are_many(shop, monkeypatch, caplog):
    monkeypatch.setattr(relay, "EARLIER_ROWS_MAX", 2)
    leave(shop, 1, 2)
    commit(shop, 3)
    leave(shop, 4, 5, 6)
    commit(shop, 7)
    assert shop.submitted() == [1, 2, 3]
    assert "earlier tasks with their key" in caplog.text

    shop.outbox.relay(shop.engine, burst=True)
    assert shop.submitted() == [1, 2, 3, 4, 5, 6, 7]


def test_a_key_keeps_its_order_across_the_labels_of_one_namespace(shop, tq_broker):
    leave(shop, 1, 2, 3)
    with shop.engine.begin() as connection:
        table = shop.outbox.table
        connection.execute(table.update().where(table.c.id == 2).values(namespace=""))

    shop.outbox.relay(shop.engine, burst=True)

    assert shop.submitted() == [1, 2, 3]


def test_a_key_does_not_wait_for_another_namespace(shop):
    leave(shop, 1)
    with shop.engine.begin() as connection:
        connection.execute(shop.outbox.table.update().values(namespace="other"))

    commit(shop, 2)

    assert shop.submitted() == [2]


def test_a_full_batch_needs_no_more_than_999_variables(shop):
    leave(shop, *range(shared_relay.BATCH_ROWS_MAX))
    limit = sqlite3.SQLITE_LIMIT_VARIABLE_NUMBER, 999
    event.listen(shop.engine, "checkout", lambda connection, *_: connection.setlimit(*limit))

    assert shop.outbox.relay(shop.engine, burst=True) == shared_relay.BATCH_ROWS_MAX
