"""An application on Django. Django's settings are global, so it needs a process of its own."""

import django
import pymysql
from django.conf import settings
from django.core.management import call_command
from django.db import connections, transaction

from tq.integrations.django import once

ALIAS = "shop"
"""The default database has no engine, so any use of it fails."""


def configure(url):
    pymysql.install_as_MySQLdb()
    if url.drivername == "sqlite":
        database = {"ENGINE": "django.db.backends.sqlite3", "OPTIONS": {"timeout": 120}}
    else:
        engine = f"django.db.backends.{url.drivername}"
        database = {"ENGINE": engine, "HOST": url.host, "PORT": url.port, "USER": url.username}
    settings.configure(
        INSTALLED_APPS=[f"tq.integrations.django{name}" for name in ("", ".outbox", ".once")],
        DATABASES={"default": {}, ALIAS: {"NAME": url.database, **database}},
        TQ_DATABASE=ALIAS,
        TQ_APP=f"{__name__}:Shop.app",
        LOGGING_CONFIG=None,
    )
    django.setup()


class Shop:
    once = once

    def __init__(self, app):
        Shop.app = app

    def migrate(self):
        call_command("migrate", database=ALIAS, verbosity=0)

    def step(self, name, work, *args):
        return once.step(name, lambda *args: work(Transaction(), *args), *args)

    async def astep(self, name, work, *args):
        return await once.astep(name, lambda *args: work(Transaction(), *args), *args)

    def plain(self, work, *args):
        with transaction.atomic(ALIAS):
            work(Transaction(), *args)

    def relay(self):
        call_command("tq_relay", "--burst")


class Transaction:
    def __init__(self):
        self._connection = connection = connections[ALIAS]
        self.on_commit, self.commit, self.rollback = (
            connection.on_commit,
            connection.commit,
            connection.rollback,
        )

    def savepoint(self):
        return transaction.atomic(ALIAS)

    def execute(self, statement, values=None):
        with self._connection.cursor() as cursor:
            cursor.execute(statement, values)

    def write(self, name):
        self.execute("INSERT INTO entries VALUES (%s)", [name])

    def send(self, task, *args):
        task.send_on_commit(*args)

    def block(self, wait):
        wait()
