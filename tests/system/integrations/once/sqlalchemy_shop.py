"""An application on SQLAlchemy. `django_shop` has the same interface, so that both run the same tests."""

import asyncio

from sqlalchemy import MetaData, NullPool, create_engine, event, text
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import sessionmaker
from sqlalchemy.util import await_only

from tests.system.integrations.once.databases import with_driver
from tq.integrations.sqlalchemy import Once, Outbox


class Shop:
    def __init__(self, app, url, **options):
        if url.drivername == "sqlite":
            options["connect_args"] = {"timeout": 120}
        self.app = app
        self.engine = create_engine(with_driver(url), **options)
        async_engine = create_async_engine(with_driver(url, is_async=True), poolclass=NullPool, **options)
        self.metadata = MetaData()
        self.outbox = Outbox(app, self.metadata)
        self.once = Once(sessionmaker(self.engine), self.metadata)
        self.async_once = Once(async_sessionmaker(async_engine), self.metadata)

    def migrate(self):
        self.metadata.create_all(self.engine)

    def step(self, name, work, *args):
        return self.once.step(name, lambda session, *args: work(Transaction(self, session), *args), *args)

    async def astep(self, name, work, *args):
        async def function(session, *args):
            return await session.run_sync(lambda inner: work(Transaction(self, inner), *args))

        return await self.async_once.astep(name, function, *args)

    def plain(self, work, *args):
        with sessionmaker(self.engine).begin() as session:
            work(Transaction(self, session), *args)

    def relay(self):
        self.outbox.relay(self.engine, burst=True)


class Transaction:
    def __init__(self, shop, session):
        self._outbox = shop.outbox
        self.session = session
        self.savepoint, self.commit, self.rollback = session.begin_nested, session.commit, session.rollback

    def execute(self, statement):
        self.session.execute(text(statement))

    def write(self, name):
        self.session.execute(text("INSERT INTO entries VALUES (:name)"), {"name": name})

    def send(self, task, *args):
        self._outbox.send(self.session, task.prepare(*args))
        self.session.flush()

    def on_commit(self, callback):
        event.listen(self.session, "after_commit", lambda _: callback(), once=True)

    def block(self, wait):
        return await_only(asyncio.to_thread(wait)) if self.session.bind.dialect.is_async else wait()
