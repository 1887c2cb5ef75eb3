"""One broker, on which each test has a namespace."""

import uuid

import pytest

from lab.processes import TCP_ONLY, broker_address
from tests.support.brokers import start_broker
from tq import App, Client
from tq.messages import CreateNamespace


@pytest.fixture(scope="package")
def broker(tmp_path_factory):
    with start_broker(tmp_path_factory.mktemp("deploys"), *TCP_ONLY) as process:
        yield broker_address(process)


@pytest.fixture
def address(broker):
    name = f"n{uuid.uuid4().hex[:12]}"
    with Client(broker) as client:
        client.call(CreateNamespace(name))
    return f"{broker}/{name}"


@pytest.fixture
def sender(address):
    app = App(address)
    yield app
    app.close()
