"""Reads a database beside the code under test, and cuts that code's connections."""

import select
import socket
import threading
from contextlib import contextmanager, suppress
from socketserver import ThreadingTCPServer

from sqlalchemy import NullPool, create_engine

DRIVERS = {
    "postgresql": ("psycopg", "asyncpg"),
    "mysql": ("pymysql", "aiomysql"),
    "sqlite": ("pysqlite", "aiosqlite"),
}
TABLES = ("entries", "tq_once", "tq_outbox", "tq_outbox_outboxtask", "django_migrations")


def with_driver(url, is_async=False):
    return url.set(drivername=f"{url.drivername}+{DRIVERS[url.drivername][is_async]}")


def query(url, *statements):
    """Commit the statements, and return the sorted first column of the last."""
    with create_engine(with_driver(url), poolclass=NullPool).begin() as connection:
        for statement in statements:
            result = connection.exec_driver_sql(statement)
        return sorted(result.scalars()) if result.returns_rows else None


def reset(url):
    query(url, *(f"DROP TABLE IF EXISTS {name}" for name in TABLES), "CREATE TABLE entries (name TEXT)")


def entries(url):
    return query(url, "SELECT name FROM entries")


class CommitCutter(ThreadingTCPServer):
    """A proxy for a database on loopback.

    loses: "request" or "reply" drops that half of the next COMMIT, and closes its connection.
    stays_down: after that, it closes every connection until the test clears `is_down`.
    """

    daemon_threads = True
    loses = ""
    stays_down = is_down = False

    def __init__(self, url):
        super().__init__(("127.0.0.1", 0), None)
        self._port = url.port
        self.url = url.set(port=self.server_address[1]) if url.port else url

    @contextmanager
    def running(self):
        with self:
            threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()
            try:
                yield self
            finally:
                self.shutdown()

    def finish_request(self, client, _):
        with suppress(OSError), socket.create_connection(("127.0.0.1", self._port)) as server:
            while not self.is_down:
                source = select.select([client, server], [], [])[0][0]
                if not (data := source.recv(65_536)):
                    return
                if self.loses and source is client and b"COMMIT" in data:
                    if self.loses == "reply":
                        server.sendall(data)
                        server.recv(65_536)
                    self.loses = ""
                    self.is_down = self.stays_down
                    return
                (server if source is client else client).sendall(data)
