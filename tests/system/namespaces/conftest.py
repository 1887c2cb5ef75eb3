"""Three nodes whose keys come from `tq-admin keys create`, exactly as it prints them."""

from contextlib import ExitStack, contextmanager

import pytest
import yaml

from lab.processes import Process, program
from tests.support.admin import Admin
from tests.support.brokers import start_cluster
from tests.support.paths import ROOT
from tests.support.waiting import DEADLINE_S
from tq import Client
from tq.admin.roles import ROLES

NAMESPACES = ("shop", "2")


class Cluster:
    def __init__(self, directory, stack):
        self.directory = directory
        self.keys, entries = {}, []
        wanted = [(role, namespace) for role in ROLES for namespace in NAMESPACES]
        for role, namespace in [*wanted, ("viewer", "default"), ("operator", "*")]:
            name = f"{role}-{namespace.replace('*', 'all')}"
            lines = (
                Admin().run("keys", "create", name, "--role", role, "--namespace", namespace).out.splitlines()
            )
            self.keys[role, namespace] = lines[1].removeprefix("TQ_API_KEY=")
            entries += [line for line in lines if line.startswith("    ")]
        settings = yaml.safe_load("\n".join(["auth:", "  enabled: true", "  api_keys:", *entries]))
        self.brokers = start_cluster(directory, stack, sections=lambda _: settings, grpc=True)
        self.root_key = self.keys["operator", "*"]
        # A follower is first, so that every caller follows a redirect.
        self.hosts = ",".join(
            map(self.brokers.address, [*self.brokers.followers(), self.brokers.wait_for_leader()])
        )
        for namespace in NAMESPACES:
            self.admin("namespaces", "create", namespace)

    def url(self, namespace="", key=""):
        return f"tq://{f':{key}@' if key else ''}{self.hosts}/{namespace}".removesuffix("/")

    def client(self, namespace):
        return Client(self.url(namespace), api_key=self.root_key, timeout=DEADLINE_S)

    def admin(self, *arguments, namespace="", key=""):
        return Admin(self.url(namespace)).document(*arguments, "--api-key", key or self.root_key)

    def start(self, name, *command, **env):
        command = [program(command[0]), *command[1:]]
        return Process(command, log_path=self.directory / f"{name}.log", env=env, directory=ROOT)

    @contextmanager
    def worker(self, namespace, *flags, key="", app="tests.system.namespaces.jobs:app"):
        """Run `tq-worker`. Without `key`, only its address selects the namespace."""
        env = {"TQ_BROKER_ADDR": self.url(namespace), "TQ_API_KEY": key or self.root_key}
        with self.start(f"worker-{namespace}", "tq-worker", app, *flags, **env) as process:
            yield process

    def audited(self, request):
        """The audit lines of all nodes."""
        lines = [line for broker in self.brokers.processes.values() for line in broker.events()]
        return [line for line in lines if line.get("event") == "audit" and line["request"] == request]


@pytest.fixture(scope="package")
def cluster(tmp_path_factory):
    with ExitStack() as stack:
        yield Cluster(tmp_path_factory.mktemp("namespaces"), stack)
