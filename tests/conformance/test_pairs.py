"""Every pair of sender and worker, on three nodes with TLS, API keys and a namespace."""

import os
import shutil
import sys
from contextlib import ExitStack, closing
from itertools import count, product

import pytest

from lab.network import Direct
from lab.processes import Process, program
from tests.conformance.node import PACKAGE, evaluate, node, run
from tests.integration.broker.auth.certificates import Authority
from tests.integration.broker.auth.keyring import hash_of
from tests.support.brokers import NAMES, SHORT_ELECTION_MS, SHORT_GRACE_S, start_cluster
from tests.support.paths import ROOT
from tests.support.waiting import DEADLINE_S, wait_until
from tq import Client
from tq.admin.roles import key_entry
from tq.client.tls import client_context

LANGUAGES = ("python", "typescript")
PROGRAMS = ROOT / "tests" / "conformance" / "programs"
TASKS = "tests.conformance.programs.tasks:app"
OBSERVED = {
    "values": [True, str(2**60 + 3), ["a", "b"], [2, 1]],
    "workflows": [113, 2, "dead_letter", [2, 3]],
    "failures": [["dead_letter", "fatal", "1"], ["dead_letter", "error", "2"], "dead_letter"],
    "streams": [*"void", "restarted", *"ok"],
    "cancel": [0.5, "waiting", "cancelled"],
    "asking": [2, 2, 6, "sold out", True, "NoReply", 6, "InvalidStatus", 1],
}
pairs = pytest.mark.parametrize(("sender", "worker"), list(product(LANGUAGES, repeat=2)))


class Deployment:
    def __init__(self, directory, stack):
        self.directory, self._stack, self._numbers = directory, stack, count()
        authority = Authority(directory, "clients")
        network = stack.enter_context(closing(Direct(NAMES)))
        hosts = {name: network.address_of(name).client_address.partition(":")[0] for name in NAMES}
        keys = [key_entry(role, role, hash_of(role), "shop") for role in ("producer", "worker")]
        settings = {
            "auth": {
                "enabled": True,
                "api_keys": [*keys, key_entry("root", "operator", hash_of("root"), "*")],
            },
            "broker": {"session_grace_seconds": SHORT_GRACE_S},
            "raft": {"failover_grace_seconds": SHORT_GRACE_S},
        }

        def sections(name):
            cert, key = authority.issue(name, host=hosts[name])
            return settings | {"api": {"enable_tls": True, "tls_cert_path": cert, "tls_key_path": key}}

        self.brokers = start_cluster(
            directory, stack, network=network, sections=sections, election_ms=SHORT_ELECTION_MS
        )
        self.ledger = directory / "ledger"
        self.ledger.touch()
        # A follower is first, so that every program follows a redirect.
        nodes = ",".join(map(self.brokers.address, [*self.brokers.followers(), self.brokers.leader()]))
        self.env = {
            "TQ_BROKER_ADDR": f"tq://{nodes}/shop",
            "TQ_TLS_CA": authority.path,
            "LEDGER": str(self.ledger),
        }
        run(
            [program("tq-admin"), "namespaces", "create", "shop", "--broker-addr", nodes],
            env=self.env | {"TQ_API_KEY": "root"},
        )
        client = Client(
            f"tq://{nodes}/shop", api_key="root", tls=client_context(authority.path), timeout=DEADLINE_S
        )
        self.client = stack.enter_context(client)
        self.workers = {}
        for language in LANGUAGES:
            self.start_worker(language)
            self._compile_sender(language)

    def start_worker(self, language):
        command = [program("tq-worker"), TASKS] if language == "python" else [node(), PROGRAMS / "worker.mjs"]
        self.workers[language] = self._start(command, TQ_API_KEY="worker")

    def start_sender(self, sender, worker, scenario, **env):
        command = [node(), self.directory / worker / "sender.mjs"]
        if sender == "python":
            command = [sys.executable, "-m", "tests.conformance.programs.sender"]
        return self._start([*command, scenario], TQ_API_KEY="producer", LANGUAGE=worker, **env)

    def effects(self, task_id=""):
        return [
            line.partition(" ")[2]
            for line in self.ledger.read_text().splitlines()
            if line.startswith(task_id)
        ]

    def _start(self, command, **env):
        log_path = self.directory / f"{next(self._numbers)}.log"
        process = Process(command, log_path=log_path, env=self.env | env, directory=ROOT)
        self._stack.callback(process.kill)
        return process

    def _compile_sender(self, worker):
        project = self.directory / worker
        (project / "node_modules").mkdir(parents=True)
        (project / "node_modules" / "tq-sdk").symlink_to(PACKAGE)
        (project / "node_modules" / "@types").symlink_to(PACKAGE / "node_modules" / "@types")
        generated = run([program("tq-admin"), "typescript", TASKS], ROOT, os.environ | {"LANGUAGE": worker})
        (project / "tasks.mts").write_text(generated)
        shutil.copy(PROGRAMS / "sender.mts", project)
        options = (
            "--strict",
            "--skipLibCheck",
            "--module",
            "node16",
            "--target",
            "es2022",
            "--types",
            "node",
        )
        run([PACKAGE / "node_modules" / ".bin" / "tsc", *options, "sender.mts"], project)


@pytest.fixture(scope="module")
def deployment(tmp_path_factory):
    with ExitStack() as stack:
        yield Deployment(tmp_path_factory.mktemp("pairs"), stack)


def observed(sender):
    value = sender.wait_for_event("observed")["value"]
    assert sender.wait() == 0, sender.log_tail()
    return value


@pairs
@pytest.mark.parametrize("scenario", OBSERVED)
def test_every_pair_observes_the_same(deployment, sender, worker, scenario):
    refunds = deployment.effects().count("refund of charge")

    assert observed(deployment.start_sender(sender, worker, scenario)) == OBSERVED[scenario]
    wait_until(lambda: deployment.effects().count("refund of charge") == refunds + (scenario == "cancel"))


@pairs
@pytest.mark.parametrize("victim", ["leader", "worker"])
def test_a_kill_loses_nothing_and_repeats_no_saved_step(deployment, sender, worker, victim, tmp_path):
    gate = tmp_path / "gate"
    sending = deployment.start_sender(sender, worker, "faults", GATE=str(gate))
    task_id = sending.wait_for_event("started")["task_id"]
    wait_until(lambda: "pack" in deployment.effects(task_id))

    if victim == "leader":
        deployment.brokers.kill(leader := deployment.brokers.wait_for_leader())
        deployment.brokers.restart(leader)
    else:
        deployment.workers[worker].kill()
        deployment.start_worker(worker)
    gate.touch()

    assert observed(sending) == ["charge of 25, approved by ops", ["charged", "approved"], True]
    assert deployment.effects(task_id).count("charge") == 1
    assert victim == "leader" or deployment.effects(task_id) == ["charge", "pack", "pack"]


@pytest.mark.parametrize(
    ("changes", "name", "text"),
    [
        ({"TQ_API_KEY": "wrong"}, "AuthenticationFailed", "key"),
        ({"TQ_TLS_CA": "", "TQ_TLS": "1"}, "AuthenticationFailed", "not trusted"),
        ({"TQ_TLS_CA": ""}, "ProtocolError", "TLS"),
    ],
)
def test_a_refused_connection_rejects_with_its_cause(deployment, changes, name, text):
    source = """
        const app = new tq.App();
        const error = await app.external("add").send().catch((error) => error);
        return [error instanceof tq[error.name] && error.name, error.message];
    """

    error = evaluate(source, deployment.env | {"TQ_API_KEY": "producer"} | changes)

    assert error[0] == name
    assert text in error[1]


def test_a_worker_whose_key_may_not_work_rejects(deployment):
    source = """
        const app = new tq.App();
        app.task("t", () => 1);
        return app.work().catch((error) => error.name);
    """

    assert evaluate(source, deployment.env | {"TQ_API_KEY": "producer"}) == "PermissionDenied"
