"""One Redis and PostgreSQL per test process. Each test gets an empty database and an empty Redis."""

from collections.abc import Iterator

import pytest

from lab.servers import PostgresServer, RedisServer
from tests.support.waiting import DEADLINE_S
from tests.system.broker.stackduck.serving import Servers
from tq.broker.stackduck.stores import redis_connection


@pytest.fixture(scope="session")
def servers() -> Iterator[Servers]:
    # Killing a server loses no write without fsync. On a busy disk, an fsync would look like an outage.
    with RedisServer(fsync="no") as redis, PostgresServer(fsync=False) as postgres:
        yield Servers(redis, postgres)


@pytest.fixture(autouse=True)
def _wait_for_slow_replies(monkeypatch):
    """A pause of the machine must not look like an outage of Redis. A test of that timeout sets its own."""
    monkeypatch.setattr(redis_connection, "REPLY_TIMEOUT_S", DEADLINE_S)


@pytest.fixture
def loop_kind():
    return "grpc"
