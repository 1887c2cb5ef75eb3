"""One cluster with keys, whose APIs are called at a follower."""

from contextlib import ExitStack, closing, suppress
from itertools import count

import pytest

from tests.integration.broker.auth.keyring import hash_of
from tests.support.brokers import start_cluster
from tests.system.broker.api.namespaces.callers import Grpc, Refused, Rest, Tcp
from tests.system.broker.api.namespaces.tenant import OURS, THEIRS, Tenant
from tq import messages as m

KEYS = {"any": "*", "plain": None, "shop": "shop", "small": "small", "orphan": "never-created"}
"""The `namespace` of each admin key, by its name, which is also its token."""


def _settings():
    keys = [
        {"name": name, "key_hash": hash_of(name), "permissions": ["admin"], "rate_limit_per_second": None}
        | ({"namespace": namespace} if namespace else {})
        for name, namespace in KEYS.items()
    ]
    return {"monitoring": {"prometheus_port": 0}, "auth": {"enabled": True, "api_keys": keys}}


class Cluster:
    def __init__(self, directory, stack):
        settings = _settings()
        self.brokers = start_cluster(directory, stack, sections=lambda _: settings, grpc=True)
        self.leader, self.follower = self.brokers.wait_for_leader(), self.brokers.followers()[0]
        self.rest = stack.enter_context(closing(Rest(self.brokers.api_address(self.follower, "rest"))))
        self.grpc = stack.enter_context(closing(Grpc(self.brokers.api_address(self.follower, "grpc"))))
        self.admin = stack.enter_context(closing(self.tcp(self.leader, "any", "")))
        self.names = (f"n{number}" for number in count())
        self.admin.ask(m.CreateNamespace("shop"))
        self.others = [stack.enter_context(closing(self.fill(name, THEIRS))) for name in ("default", "shop")]

    def tcp(self, node, key, namespace):
        return Tcp(self.brokers.address(node), key, namespace)

    def fill(self, name, marker):
        return Tenant(name, marker, *(self.tcp(self.leader, "any", name) for _ in range(2)))


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with ExitStack() as stack:
        yield Cluster(tmp_path_factory.mktemp("namespaces"), stack)


@pytest.fixture
def own(cluster):
    """A new namespace, filled like the others. The test fails if they change, or if a push crosses over."""
    name = next(cluster.names)
    cluster.admin.ask(m.CreateNamespace(name))
    with closing(cluster.fill(name, OURS)) as tenant:
        before = [other.state() for other in cluster.others]
        yield tenant
        assert [other.state() for other in cluster.others] == before
        assert OURS not in repr([other.pushes() for other in cluster.others])
        assert THEIRS not in repr(tenant.pushes())
    with suppress(Refused):
        cluster.admin.ask(m.DeleteNamespace(name))
