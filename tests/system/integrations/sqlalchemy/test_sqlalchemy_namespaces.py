"""Apps in several namespaces that share one outbox table."""

from contextlib import ExitStack

import pytest
from sqlalchemy import MetaData, create_engine, select
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from lab.ports import ReservedPort
from tests.support.bound_keys import broker_with_bound_keys
from tq import App, BadRequest
from tq.integrations.outbox import namespaces
from tq.integrations.sqlalchemy import Outbox, relay


class Deployment:
    def __init__(self, engine, address, key):
        self.engine, self.app, metadata = engine, App(address, api_key=key), MetaData()
        self.note = self.app.task(name="note")(lambda: None)
        self.outbox = Outbox(self.app, metadata)
        metadata.create_all(engine)

    def leave(self):
        """Commit a row that only a relay can submit."""
        with self.engine.begin() as connection, Session(connection) as session, session.begin():
            return self.outbox.send(session, self.note.prepare())

    def relay(self):
        return self.outbox.relay(self.engine, burst=True)

    def rows(self):
        column = self.outbox.table.c
        with self.engine.connect() as connection:
            return connection.execute(select(column.namespace, column.rejections)).all()

    def submitted(self):
        return [each.task_id for each in self.app.client.list_tasks().tasks]


@pytest.fixture
def deploy(tmp_path, monkeypatch):
    for module in (namespaces, relay):
        monkeypatch.setattr(module, "ASK_TIMEOUT_S", 90)
    engine = create_engine(f"sqlite:///{tmp_path}/shop.db")
    with broker_with_bound_keys() as own_address, ExitStack() as stack:

        def deploy(path, key, address=own_address):
            deployment = Deployment(engine, address + path, key)
            stack.callback(deployment.app.close)
            return deployment

        yield deploy
    engine.dispose()


@pytest.mark.parametrize("writer", [("/prod", "*"), ("", "prod"), ("", None)])
@pytest.mark.parametrize("other", [("/stg", "*"), ("", "stg")])
def test_a_relay_leaves_and_reports_the_rows_of_another_namespace(deploy, monkeypatch, caplog, writer, other):
    monkeypatch.setattr(relay, "BATCH_ROWS_MAX", 2)
    prod, staging = deploy(*writer), deploy(*other)
    foreign, own = [prod.leave() for _ in range(3)], staging.leave()
    name = prod.app.client.namespace()

    assert (staging.relay(), staging.submitted(), staging.rows()) == (1, [own.id], [(name, 0)] * 3)
    assert caplog.text.count(f"rows that are for the namespace {name!r}") == 1
    assert (prod.relay(), set(prod.submitted())) == (3, {each.id for each in foreign})


def test_a_relay_may_select_the_namespace_in_another_way_than_the_writer(deploy):
    by_key, by_path = deploy("", "prod"), deploy("/prod", "*")
    by_key.leave()
    assert by_path.relay() == 1
    by_path.leave()
    assert (deploy("", None).relay(), by_key.relay()) == (0, 1)


def test_a_row_written_by_key_during_an_outage_waits_for_a_relay_with_that_key(deploy, monkeypatch, caplog):
    with ReservedPort() as port, monkeypatch.context() as patch:
        patch.setattr(namespaces, "ASK_TIMEOUT_S", 0.01)
        handle = deploy("", "prod", f"127.0.0.1:{port.number}").leave()

    assert [deploy("", key).relay() for key in ("stg", None, "prod")] == [0, 0, 1]
    assert deploy("/prod", "*").submitted() == [handle.id]
    assert "the namespace of another API key" in caplog.text


@pytest.mark.parametrize(
    ("sender", "owner"),
    [(("", "stg"), ("", "prod")), (("", "stg"), ("/prod", "*")), (("/stg", "*"), ("", "prod"))],
)
def test_a_task_of_another_app_stays_in_its_namespace_if_a_key_hides_the_difference(deploy, sender, owner):
    staging, prod = deploy(*sender), deploy(*owner)
    handles = []
    for each in (prod, staging):
        with Session(staging.engine) as session, session.begin():
            handles.append(staging.outbox.send(session, each.note.prepare()))

    assert (staging.submitted(), staging.rows()) == ([handles[1].id], [("prod", 0)])
    assert (prod.relay(), handles[0].status()) == (1, "pending")


async def test_an_async_commit_submits_to_the_namespace_of_the_key(deploy):
    prod = deploy("", "prod")
    engine = create_async_engine(prod.engine.url.set(drivername="sqlite+aiosqlite"))
    async with AsyncSession(engine) as session, session.begin():
        handle = prod.outbox.send(session, prod.note.prepare())
    await engine.dispose()
    await prod.app.aclose()

    assert (prod.submitted(), prod.rows()) == ([handle.id], [])


def test_a_task_of_another_namespace_is_refused():
    outbox, note = Outbox(App("a/prod"), MetaData()), App("a/stg").task(name="note")(lambda: None)
    with Session() as session, pytest.raises(BadRequest, match=r"'stg', but outbox\.send sends it to 'prod'"):
        outbox.send(session, note.prepare())
