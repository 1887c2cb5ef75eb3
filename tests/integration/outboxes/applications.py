"""One small application for each outbox, behind the same interface.

A writer has `begin`, `send`, `flush`, `commit` and `rollback`. A nested `begin` is a savepoint. Each writer
and each relay stays in one thread, because Django's connections belong to threads.
"""

from contextlib import suppress
from types import SimpleNamespace

from sqlalchemy import MetaData, create_engine, event, make_url, select
from sqlalchemy.orm import Session

from tq import App
from tq.app.tasks.prepared import submit_on_commit
from tq.integrations.sqlalchemy import Outbox

app = App()
"""For TQ_APP. It reads the broker's address from the environment."""
note = app.task(name="note")(lambda value: value)
other_note = app.task(name="other_note")(lambda value: value)


def engine_for(url):
    engine = create_engine(url)
    if engine.name == "sqlite":
        use_savepoints(engine)
    return engine


def use_savepoints(engine):
    """SQLAlchemy's recipe for SQLite."""

    def configure(connection, _):
        connection.isolation_level = None
        connection.cursor().execute("PRAGMA synchronous = OFF")

    event.listen(engine, "connect", configure)
    event.listen(engine, "begin", lambda connection: connection.exec_driver_sql("BEGIN"))


class SqlAlchemyApplication:
    def __init__(self, url):
        from tq.integrations.sqlalchemy import relay

        self.relay_module, self.engine = relay, engine_for(url)
        self.outbox = Outbox(app, MetaData())
        self.outbox.table.create(self.engine, checkfirst=True)

    def writer(self, is_plain=False):
        """is_plain: the commit leaves its rows to a relay."""
        return SqlAlchemyWriter(self, is_plain)

    def relay(self, batches):
        answers = iter([False] * batches + [True])
        self.outbox.relay(self.engine, stop=SimpleNamespace(is_set=answers.__next__, wait=lambda _: None))

    def burst(self):
        self.outbox.relay(self.engine, burst=True)

    def retry_now(self):
        with self.engine.begin() as connection:
            connection.execute(self.outbox.table.update().values(retry_at=None))

    def count_rows(self):
        with self.engine.connect() as connection:
            return len(connection.execute(select(self.outbox.table.c.id)).all())

    def close_thread(self): ...


class SqlAlchemyWriter:
    def __init__(self, application, is_plain):
        self.application, self.is_plain, self.transactions = application, is_plain, []

    def begin(self):
        if not self.transactions:
            self.outer = self.application.engine.connect().begin() if self.is_plain else None
            self.session = Session(self.outer.connection if self.outer else self.application.engine)
        self.transactions.append(self.session.begin(nested=bool(self.transactions)))

    def send(self, call):
        self.application.outbox.send(self.session, call)

    def flush(self):
        self.session.flush()

    def commit(self):
        self._end("commit")

    def rollback(self):
        self._end("rollback")

    def _end(self, method):
        getattr(self.transactions.pop(), method)()
        if self.outer and not self.transactions:
            with self.outer.connection:
                if self.outer.is_active:
                    getattr(self.outer, method)()


class DjangoApplication:
    """Configures Django, so it needs a process of its own."""

    def __init__(self, url):
        import django
        import pymysql
        from django.conf import settings
        from django.core.management import call_command

        pymysql.install_as_MySQLdb()
        parts = make_url(url)
        vendor = parts.get_backend_name()
        database = {
            "ENGINE": "django.db.backends." + vendor.replace("sqlite", "sqlite3"),
            "NAME": parts.database,
            "HOST": parts.host,
            "PORT": parts.port,
            "USER": parts.username,
            "OPTIONS": {
                "sqlite": {"init_command": "PRAGMA synchronous = OFF"},
                "mysql": {"isolation_level": "repeatable read"},
            }.get(vendor, {}),
        }
        settings.configure(
            DATABASES={"default": database},
            INSTALLED_APPS=["tq.integrations.django", "tq.integrations.django.outbox"],
            TQ_APP=f"{__name__}:app",
            LOGGING_CONFIG=None,
        )
        django.setup()
        call_command("migrate", verbosity=0)
        from tq.integrations.django.outbox import relay, storage

        self.relay_module, self.rows = relay, storage.rows

    def writer(self, is_plain=False):
        return DjangoWriter()

    def relay(self, batches):
        relay = self.relay_module.Relay()
        for _ in range(batches):
            relay.run_batch()

    def burst(self):
        from django.core.management import CommandError, call_command

        with suppress(CommandError):  # rows remain
            call_command("tq_relay", "--burst", verbosity=0)

    def retry_now(self):
        self.rows().update(retry_at=None)

    def count_rows(self):
        return self.rows().count()

    def close_thread(self):
        from django.db import connections

        connections.close_all()


class DjangoWriter:
    def __init__(self):
        self.blocks = []

    def begin(self):
        from django.db import transaction

        self.blocks.append(transaction.atomic())
        self.blocks[-1].__enter__()

    def send(self, call):
        submit_on_commit(app._connection, call)

    def flush(self): ...

    def commit(self):
        self.blocks.pop().__exit__(None, None, None)

    def rollback(self):
        self.blocks.pop().__exit__(KeyError, KeyError(), None)
