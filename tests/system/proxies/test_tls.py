"""Both proxies in front of a broker from `tq-admin init`, set up for TLS as in docs/operations/proxies.md."""

import re
from datetime import UTC, datetime

import httpx
import pytest

from lab.processes import program
from lab.proxies import HaProxy, Nginx
from tests.support.admin import Admin
from tests.support.brokers import start_broker
from tests.support.paths import ROOT
from tq.admin.deployment.directory import initialize

HOST = "broker.example.com"
MANUAL = (ROOT / "docs/operations/proxies.md").read_text().partition("## Brokers with TLS")[2]


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    root = tmp_path_factory.mktemp("deployment")
    initialize(root, [HOST], datetime.now(UTC), proxies=["tq.example.com", "127.0.0.1"])
    return root


@pytest.fixture(scope="module")
def addresses(root, tmp_path_factory):
    directory, home = tmp_path_factory.mktemp("broker"), root / "hosts" / HOST
    config = directory / "cluster.yaml"
    text = (home / "cluster.yaml").read_text()
    config.write_text(
        text.replace("/etc/tq", str(home)).replace("/var/backups/tq", str(directory / "backups"))
    )
    command = ["env", *(home / "broker.env").read_text().split(), program("tq-broker")]
    with start_broker(directory, "--config", str(config), command=command) as broker:
        yield broker.wait_for_event("ready")["addresses"]


def from_manual(pattern, root):
    return re.search(pattern, MANUAL, re.DOTALL)[1].replace("/etc/tq", str(root))


def key_of(root):
    return (root / "secrets/operator.key").read_text().strip()


def test_a_client_verifies_the_broker_through_haproxy(root, addresses):
    edits = {"shutdown-sessions": "shutdown-sessions " + from_manual(r"`(check-ssl .*?)`", root)}
    node = (addresses["tcp"], int(addresses["rest"].rpartition(":")[2]))
    with HaProxy([node] * 3, edits) as proxy:
        options = ("--tls-ca", str(root / "ca.pem"), "--api-key", key_of(root))
        assert Admin(proxy.address).document("health", *options)["status"] == "healthy"


def test_nginx_verifies_the_broker(root, addresses):
    edits = {"proxy_pass http://tq$tq_uri;": from_manual(r"```nginx\n(.*?)```", root)}
    with Nginx(addresses["rest"], edits) as proxy:
        reply = httpx.get(f"{proxy.url}/api/v1/stats", headers={"Authorization": f"Bearer {key_of(root)}"})
    assert reply.json()["pending_count"] == 0
