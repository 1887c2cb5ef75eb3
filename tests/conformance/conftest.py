"""One broker for the tests that need no cluster."""

import os

import pytest

from lab.processes import broker_address
from tests.conformance.node import path_with_broker
from tests.support.brokers import start_broker


@pytest.fixture(scope="module")
def broker(tmp_path_factory):
    with start_broker(tmp_path_factory.mktemp("broker"), "--grpc-port", "null") as process:
        yield process


@pytest.fixture(scope="module")
def env(broker):
    return os.environ | {"TQ_BROKER_ADDR": broker_address(broker), "PATH": path_with_broker()}
