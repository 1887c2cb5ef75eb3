"""Which SQLAlchemy transactions a worker rolls back when it stops a thread task."""

import gc
import sqlite3
import threading
from contextlib import asynccontextmanager, closing
from types import SimpleNamespace

import pytest
from sqlalchemy import create_engine, event, text
from sqlalchemy.orm import scoped_session, sessionmaker

from tests.integration.worker.harness import running_worker
from tests.support.waiting import DEADLINE_S, async_wait_until, wait_until
from tq import App, Cause, current
from tq.worker.executors import threads
from tq.worker.runtime import WorkerOptions
from tq.worker.slots.consumer import SWEEP_S


@pytest.fixture
def shop(tmp_path, monkeypatch):
    """A database and its scoped session. However slow the machine, no thread is interrupted or abandoned."""
    monkeypatch.setattr(threads, "INTERRUPT_AFTER_S", DEADLINE_S)
    monkeypatch.setattr(threads.ThreadExecutor, "abandon_after_ms", DEADLINE_S * 1000)
    engine = create_engine(f"sqlite:///{tmp_path}/shop.db")
    db = scoped_session(sessionmaker(engine))
    with closing(sqlite3.connect(tmp_path / "shop.db", timeout=0, isolation_level=None)) as other:
        other.execute("CREATE TABLE items (label)")
        yield SimpleNamespace(
            engine=engine,
            db=db,
            other=other,
            add=lambda: db.execute(text("INSERT INTO items VALUES ('row')")),
            count=lambda: other.execute("SELECT count(*) FROM items").fetchone()[0],
        )
    db.remove()
    engine.dispose()


@asynccontextmanager
async def one_slot():
    """Yield a function that runs calls as one task, and returns the cause of its end."""
    app, pending = App(), []

    @app.handler("calls")
    def make_calls(payload):
        for call in pending.pop():
            call()
        return b""

    async def run(*calls):
        pending.append(calls)
        return (await it.broker.settlement(it.broker.submit("calls"))).cause

    async with running_worker(app, WorkerOptions(concurrency=1)) as it:
        yield run


def outlast_timeout():
    current().extend(0.001)
    wait_until(lambda: current().cancelled)


def check_cancelled():
    current().check_cancelled()


def fail(*_):
    raise OSError


@pytest.mark.parametrize("ending", [(), (check_cancelled,), (fail,)], ids=["returns", "checks", "raises"])
async def test_a_stopped_task_is_rolled_back_however_it_ends(shop, ending):
    async with one_slot() as run:
        assert await run(shop.add, shop.db.begin_nested, shop.add, outlast_timeout, *ending) == Cause.TIMEOUT
        assert await run(shop.add, shop.db.commit) == Cause.DONE

    assert shop.count() == 1


async def test_a_transaction_that_an_earlier_task_began_is_rolled_back_too(shop):
    async with one_slot() as run:
        await run(shop.db.connection)
        await run(shop.add, outlast_timeout)
        await run(shop.add, shop.db.commit)

    assert shop.count() == 1


async def test_a_task_that_returns_keeps_its_transaction(shop):
    async with one_slot() as run:
        await run(shop.add, fail)
        await run(shop.add)
        await run(shop.add)
        await run(shop.db.commit)

    assert shop.count() == 2


async def test_a_session_in_which_another_thread_has_since_begun_is_left_alone(shop):
    session, ended = shop.db(), []
    async with one_slot() as run:
        await run(lambda: ended.append(session.begin()), session.commit)
        shop.add()
        await run(outlast_timeout)
    session.commit()

    assert shop.count() == 1


async def test_a_connection_that_works_only_in_its_thread_survives_a_stop(shop):
    cached = []
    async with one_slot() as run:
        await run(lambda: cached.append(sqlite3.connect(":memory:")), shop.add, outlast_timeout)

        assert await run(lambda: cached[0].execute("SELECT 1"), cached[0].close) == Cause.DONE


async def test_an_unfinished_sqlite_cursor_in_a_cycle_keeps_no_lock(shop):
    def drop_cursor():
        cycle = [shop.db.execute(text("SELECT * FROM items"))]
        cycle.append(cycle)
        gc.collect()  # it is now too old for a minor collection

    async with one_slot() as run:
        await run(shop.add, shop.add, drop_cursor, outlast_timeout)

        assert shop.other.execute("BEGIN EXCLUSIVE").connection.in_transaction


async def test_a_session_that_cannot_roll_back_loses_its_connection_instead(shop):
    async with one_slot() as run:
        await run(shop.add, lambda: setattr(shop.db(), "rollback", fail), outlast_timeout)

        assert await run(shop.add, shop.db.commit) == Cause.DONE

    assert shop.count() == 1


async def test_a_rollback_that_hangs_costs_no_slot(shop, monkeypatch):
    monkeypatch.setattr(threads.ThreadExecutor, "abandon_after_ms", 500)
    answered = threading.Event()
    event.listen(shop.engine, "rollback", lambda _: answered.wait(2 * DEADLINE_S))
    async with one_slot() as run:
        assert await run(shop.add, outlast_timeout) == Cause.TIMEOUT
        assert await run(answered.set) == Cause.DONE
        await async_wait_until(lambda: not shop.engine.pool.checkedout())


async def test_a_slow_rollback_keeps_its_thread(shop, monkeypatch):
    def roll_back_slowly(_):
        monkeypatch.setattr(threads.ThreadExecutor, "abandon_after_ms", 0)
        threading.Event().wait(3 * SWEEP_S)

    monkeypatch.setattr(threads, "ROLLBACK_GRACE_MS", DEADLINE_S * 1000)
    event.listen(shop.engine, "rollback", roll_back_slowly)
    sessions = []
    async with one_slot() as run:
        await run(lambda: sessions.append(shop.db()), shop.add, outlast_timeout)
        await run(lambda: sessions.append(shop.db()))

    assert sessions[0] is sessions[1]
