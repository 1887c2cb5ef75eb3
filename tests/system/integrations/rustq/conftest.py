"""One Redis, one RabbitMQ and one broker for all tests of a process; every test has a queue of its own."""

import uuid
from collections.abc import Iterator

import pytest

from lab.processes import TCP_ONLY, broker_address
from lab.servers import RabbitServer, RedisServer
from tests.support.brokers import SHORT_GRACE_S, start_broker
from tests.system.integrations.rustq.places import Deployment, Place
from tq.integrations.rustq import names, redis_storage
from tq.integrations.rustq.rabbitmq import recovery
from tq.integrations.rustq.rabbitmq import worker as deployment_worker


@pytest.fixture(scope="session")
def redis_server() -> Iterator[RedisServer]:
    with RedisServer() as server:
        yield server


@pytest.fixture(scope="session")
def rabbit_server() -> Iterator[RabbitServer]:
    with RabbitServer() as server:
        yield server


@pytest.fixture(scope="session")
def broker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The address of a tq broker."""
    with start_broker(tmp_path_factory.mktemp("broker"), *TCP_ONLY, grace_s=SHORT_GRACE_S) as process:
        yield broker_address(process)


@pytest.fixture
def deployment(redis_server: RedisServer, rabbit_server: RabbitServer) -> Deployment:
    """A queue in RabbitMQ and Redis that nobody else uses."""
    return Deployment(f"queue-{uuid.uuid4().hex[:8]}", redis_server, rabbit_server)


@pytest.fixture(params=["deployment", "broker"])
def place(request: pytest.FixtureRequest) -> Place:
    """The same queue on a rustq deployment and on a tq broker."""
    if request.param == "broker":
        address = request.getfixturevalue("broker")
        return Place(f"queue-{uuid.uuid4().hex[:8]}", f"tq://{address}", "")
    deployment: Deployment = request.getfixturevalue("deployment")
    return deployment


@pytest.fixture
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Look soon and often: the waits themselves are not what is tested."""
    monkeypatch.setattr(names, "OVERDUE_MS", 100)
    monkeypatch.setattr(recovery, "RECHECK_MS", 1)
    monkeypatch.setattr(recovery, "CONFIRM_MS", 500)
    monkeypatch.setattr(recovery, "STALLED_MS", 500)
    monkeypatch.setattr(redis_storage, "HOLD_MS", 1_500)
    monkeypatch.setattr(deployment_worker, "CHECK_SECONDS", 0.1)
    monkeypatch.setattr(deployment_worker, "HOLD_SECONDS", 0.02)
