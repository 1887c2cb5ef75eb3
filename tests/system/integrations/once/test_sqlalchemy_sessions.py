"""`Once` with the sessions that applications have: routing, scoped, and bound to several databases."""

import asyncio
import gc
from contextlib import suppress

import pytest
from flask import Flask
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import (
    Delete,
    MetaData,
    NullPool,
    Select,
    Update,
    create_engine,
    event,
    insert,
    orm,
    select,
    text,
)
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import async_scoped_session, async_sessionmaker, create_async_engine
from sqlalchemy.util import await_only, greenlet_spawn

from tests.system.integrations.once.contract import CONFLICTS, fail
from tests.system.integrations.once.databases import query, with_driver
from tq import App, TaskFailed
from tq.app.hints import warn_once
from tq.integrations.sqlalchemy import Once, Outbox


class Base(orm.DeclarativeBase): ...


class Order(Base):
    __tablename__ = "orders"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    stage: orm.Mapped[int]


class Program:
    """Runs a blocking body as a blocking task, or as an async task on an async driver."""

    def __init__(self, tq_app, url, is_async):
        self.tq_app = tq_app
        self.url = url
        self.is_async = is_async
        self.app = App()
        self.connections = set()

    def engine(self, url=None):
        url = with_driver(url or self.url, self.is_async)
        engine = (create_async_engine if self.is_async else create_engine)(url, poolclass=NullPool)
        event.listen(blocking(engine), "checkout", lambda _, record, __: self.connections.add(record))
        event.listen(blocking(engine), "checkin", lambda _, record: self.connections.discard(record))
        return engine

    def use(self, cls=orm.Session, **options):
        if self.is_async:
            factory = async_sessionmaker(sync_session_class=cls, **options)
            self.sessions = async_scoped_session(factory, asyncio.current_task)
        else:
            self.sessions = orm.scoped_session(orm.sessionmaker(class_=cls, **options))
        self.once = Once(self.sessions, Base.metadata)

    def route(self, reader_url=None, writes=(Update, Delete)):
        """Send flushes and `writes` to the writer. A statement can also name its engine."""
        writer = blocking(self.engine())
        reader = blocking(self.engine(reader_url))

        class Routing(orm.Session):
            def get_bind(self, mapper=None, clause=None):
                if isinstance(clause, Select) and "engine" in clause.get_execution_options():
                    return clause.get_execution_options()["engine"]
                return writer if self._flushing or isinstance(clause, writes) else reader

        self.use(Routing)

    def step(self, name, function, *args):
        if self.is_async:
            return await_only(self.once.astep(name, lambda db, *args: db.run_sync(function, *args), *args))
        return self.once.step(name, function, *args)

    def run(self, body):
        def task():
            session = self.sessions()
            with getattr(session, "sync_session", session) as db:
                return body(db)

        async def async_task():
            return await greenlet_spawn(task)

        declare = self.app.task(name="fulfil", max_retries=0)
        return self.tq_app.finish(declare(async_task if self.is_async else task).send())

    def stages(self):
        return query(self.url, "SELECT stage FROM orders")


def blocking(engine):
    return getattr(engine, "sync_engine", engine)


@pytest.fixture
def database():
    return "postgresql"


@pytest.fixture(params=["blocking", "async"])
def program(request, tq_app, url):
    warn_once.cache_clear()
    query(
        url,
        "DROP TABLE IF EXISTS orders, tq_once, tq_outbox",
        "CREATE TABLE orders (id INT PRIMARY KEY, stage INT UNIQUE DEFERRABLE INITIALLY DEFERRED)",
        "INSERT INTO orders VALUES (1, 0)",
    )
    program = Program(tq_app, url, request.param == "async")
    program.use(bind=program.engine())
    program.once.table.create(create_engine(with_driver(url), poolclass=NullPool))
    return program


def load(db):
    order = db.get(Order, 1)
    db.commit()
    return order


def set_stage(_, order, stage):
    order.stage = stage


def advance(db):
    db.get(Order, 1).stage += 1


WRITES = {
    "object": lambda db, stage: db.add(Order(id=2, stage=stage)),
    "insert": lambda db, stage: db.execute(insert(Order).values(id=2, stage=stage)).close(),
    "text": lambda db, stage: db.execute(text("INSERT INTO orders VALUES (2, :n)"), {"n": stage}).close(),
}

EACH_ROUTER = pytest.mark.parametrize("writes", [(Update, Delete), ()], ids=["updates", "flushes only"])


@EACH_ROUTER
@pytest.mark.parametrize("write", WRITES)
@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
def test_two_engines_of_one_database_commit_the_row_and_the_write_together(program, url, write, host, writes):
    program.route(url.set(host=host), writes)

    def fulfil(db):
        reader = db.get_bind()
        with pytest.raises(IntegrityError):
            program.step("duplicate", WRITES[write], 0)
        program.step("new", WRITES[write], 1)
        assert db.get_bind() is reader

    program.run(fulfil)

    assert program.stages() == [0, 1]
    assert query(url, "SELECT step FROM tq_once, orders WHERE tq_once.xmin = orders.xmin") == ["new"]


def test_a_read_that_the_router_sends_to_a_third_database_still_goes_there(program, url, tmp_path):
    warehouse = url.create("sqlite", database=f"{tmp_path}/warehouse.db")
    query(warehouse, "CREATE TABLE orders AS SELECT 1 AS id, 7 AS stage")
    program.route()
    read = select(Order.stage).execution_options(engine=blocking(program.engine(warehouse)))

    program.run(lambda _: program.step("copy", lambda db: WRITES["insert"](db, db.scalar(read))))

    assert program.stages() == [0, 7]


@EACH_ROUTER
def test_neither_a_step_nor_a_prune_reads_a_stale_replica(program, url, tmp_path, writes):
    replica = url.create("sqlite", database=f"{tmp_path}/replica.db")
    query(replica, "CREATE TABLE orders AS SELECT 1 AS id, 7 AS stage")
    program.route(replica, writes)

    def fulfil(_):
        program.step("paid", advance)
        query(url, "UPDATE tq_once SET created_at = '2020-01-01'")
        return await_only(program.once.aprune()) if program.is_async else program.once.prune()

    assert program.run(fulfil) == 1
    assert program.stages() == [1]


@EACH_ROUTER
def test_a_task_that_is_sent_after_the_commit_is_stored_by_the_writer(tq_app, program, url, writes):
    program.route(url.create("sqlite"), writes)
    outbox = Outbox(program.app, MetaData())
    outbox.table.create(create_engine(with_driver(url), poolclass=NullPool))
    receipt = program.app.task(name="receipt")(lambda: "sent")
    handles = []

    def fulfil(db):
        event.listen(db, "after_commit", lambda _: handles.append(outbox.send(db, receipt.prepare())))
        program.step("new", WRITES["object"], 1)

    program.run(fulfil)

    assert tq_app.finish(*handles) == "sent"


def test_the_table_may_have_its_own_bind(program, url):
    binds = dict.fromkeys([program.once.table, Order], program.engine())
    program.use(bind=program.engine(url.create("sqlite")), binds=binds)

    program.run(lambda _: program.step("paid", advance))

    assert program.stages() == [1]


@pytest.mark.parametrize("program", ["blocking"], indirect=True)
def test_a_flask_metadata_may_have_a_bind_key(program, url):
    web = Flask(__name__)
    web.config["SQLALCHEMY_DATABASE_URI"] = "sqlite://"
    web.config["SQLALCHEMY_BINDS"] = {"shop": {"url": with_driver(url), "poolclass": NullPool}}
    db = SQLAlchemy(web)
    once = Once(db.session, db.metadatas["shop"])
    orders = db.Table("orders", db.Column("stage", db.Integer), bind_key="shop")

    def fulfil(_):
        with web.app_context():
            once.step("paid", lambda session: session.execute(orders.update().values(stage=1)).rowcount)

    program.run(fulfil)

    assert program.stages() == [1]


@pytest.mark.parametrize("save", [orm.Session.add, orm.Session.merge])
@pytest.mark.parametrize("reads", [False, True])
def test_a_step_saves_what_the_task_has_assigned_since_the_last_one(program, save, reads):
    def fulfil(db):
        order = load(db)
        program.step("paid", set_stage, order, 1)
        order.stage = 2
        if reads:
            db.scalar(select(Order.id))
            db.rollback()
        program.step("shipped", lambda db: save(db, order) and None)

    program.run(fulfil)

    assert program.stages() == [2]


@pytest.mark.parametrize("function", [advance, fail])
def test_a_step_returns_its_connection_and_leaves_no_stale_object(program, url, function):
    program.use(bind=program.engine(), expire_on_commit=False)

    def fulfil(db):
        order = load(db)
        with suppress(LookupError):
            program.step("paid", function)
        assert not program.connections
        query(url, "UPDATE orders SET stage = 5")
        program.step("shipped", advance)
        assert order not in db

    program.run(fulfil)

    assert program.stages() == [6]


def commit(program, db, order):
    db.commit()


def commit_beside_a_fresh_copy(program, db, order):
    fresh = db.get(Order, 1)
    db.commit()
    assert fresh.stage == 7
    db.commit()


def commit_in_a_step_that_has_a_conflict(program, db, order):
    conflicts = [text(CONFLICTS["postgresql"])]

    def conflict(db, _):
        if conflicts:
            db.connection().execute(conflicts.pop())

    event.listen(db, "after_flush", conflict)
    program.step("shipped", lambda db: None)
    assert not conflicts


def merge_and_change(program, db, order):
    order.stage = 6
    db.merge(order).stage = 7
    db.flush()
    db.commit()


@pytest.mark.parametrize("expires", [False, True])
@pytest.mark.parametrize(
    "save", [commit, commit_beside_a_fresh_copy, commit_in_a_step_that_has_a_conflict, merge_and_change]
)
def test_the_next_commit_saves_a_change_to_an_object_that_a_step_has_detached(program, save, expires):
    program.use(bind=program.engine(), expire_on_commit=expires)

    def fulfil(db):
        order = load(db)
        program.step("paid", advance)
        order.stage = 7
        save(program, db, order)
        program.step("packed", advance)
        db.commit()  # it does not save the change again

    program.run(fulfil)

    assert program.stages() == [8]


def test_a_detached_object_is_saved_even_if_the_task_has_dropped_it(program):
    def change(db):
        order = load(db)
        program.step("paid", advance)
        order.stage = 7

    program.run(lambda db: (change(db), gc.collect(), db.commit())[0])

    assert program.stages() == [7]


@pytest.mark.parametrize("end", ["rollback", "close"])
def test_a_rollback_discards_a_change_to_a_detached_object(program, end):
    def fulfil(db):
        order = load(db)
        program.step("paid", advance)
        order.stage = 7
        getattr(db, end)()
        db.commit()

    program.run(fulfil)

    assert program.stages() == [1]


@pytest.mark.parametrize("write", WRITES)
@pytest.mark.parametrize("has_read", [False, True])
def test_a_step_that_leaves_writes_in_another_session_is_refused(program, url, write, has_read):
    program.once = Once(program.sessions.session_factory, Base.metadata)

    def fulfil(db):
        if has_read:
            db.get(Order, 1)
        try:
            program.step("new", lambda _: WRITES[write](db, 5) and None)
        finally:
            db.commit()

    with pytest.raises(TaskFailed, match="BadRequest.*writes in another session.*first argument"):
        program.run(fulfil)
    assert (program.stages(), query(url, "SELECT step FROM tq_once")) == ([0], [])


def test_a_step_may_read_through_another_session_that_has_earlier_writes(program):
    program.once = Once(program.sessions.session_factory, Base.metadata)

    def fulfil(db):
        WRITES["text"](db, 5)
        program.step("paid", lambda own: setattr(own.get(Order, 1), "stage", db.get(Order, 2).stage + 1))
        db.commit()

    program.run(fulfil)

    assert sorted(program.stages()) == [5, 6]


def test_the_try_after_a_conflict_still_has_the_tasks_objects(program):
    conflicts = [text(CONFLICTS["postgresql"])]

    def pay(db, order):
        order.stage = 1
        if conflicts:
            db.execute(conflicts.pop())

    program.run(lambda db: program.step("paid", pay, load(db)))

    assert program.stages() == [1]


BEGINNINGS = {
    "a read": lambda db: db.get(Order, 1),
    "an expired attribute": lambda db: load(db).id,
    "a write": lambda db: WRITES["text"](db, 5),
}


@pytest.mark.parametrize("beginning", BEGINNINGS)
def test_an_open_transaction_is_refused_with_the_cure(program, beginning):
    def fulfil(db):
        BEGINNINGS[beginning](db)
        program.step("paid", advance)

    with pytest.raises(TaskFailed, match=r"inside another; any read begins one.*commit\(\)"):
        program.run(fulfil)
    assert program.stages() == [0]
