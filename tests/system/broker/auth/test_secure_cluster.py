"""The sample configuration for a cluster with API keys and TLS."""

import os
import re
import signal
import socket
import ssl
from contextlib import ExitStack
from pathlib import Path

import pytest

from lab.ports import ReservedPort
from lab.processes import broker_address
from tests.integration.broker.auth.certificates import Authority
from tests.integration.broker.auth.keyring import hash_of
from tests.support.brokers import start_broker
from tests.support.paths import ROOT
from tq import Client
from tq.client.tls import client_context

NODES = ("node1", "node2", "node3")
KEYS = ("shop", "workers", "prometheus", "operator")


def test_sample_forms_a_cluster_and_reloads_peer_certificates(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The sample's three hosts are replaced by three loopback ports."""
    authority = Authority(tmp_path, "nodes")
    pair = authority.issue("broker")
    for name, path in {"CA_PATH": authority.path, "CERT_PATH": pair.cert, "KEY_PATH": pair.key}.items():
        monkeypatch.setenv(name, path)
    monkeypatch.setenv("TQ_RAFT_SECRET", "long enough to be a secret")
    for name in KEYS:
        monkeypatch.setenv(f"KEY_HASH_{name.upper()}", hash_of(name))

    with ExitStack() as stack:
        raft_addresses = [f"127.0.0.1:{stack.enter_context(ReservedPort()).number}" for _ in NODES]
        sample = (ROOT / "config" / "cluster-secure.yaml").read_text().replace("0.0.0.0:7379", "${ADVERTISE}")
        for number, raft_address in enumerate(raft_addresses, 1):
            sample = sample.replace(f"host{number}:7379", raft_address)
        (tmp_path / "cluster.yaml").write_text(sample)
        brokers = []
        for node, raft_address in zip(NODES, raft_addresses, strict=True):
            monkeypatch.setenv("TQ_NODE_ID", node)
            monkeypatch.setenv("ADVERTISE", raft_address)
            home = tmp_path / node
            home.mkdir()
            brokers.append(
                stack.enter_context(start_broker(home, "--config", str(tmp_path / "cluster.yaml")))
            )
        addresses = ",".join(broker_address(broker) for broker in brokers)
        with Client(addresses, api_key="operator", tls=client_context(authority.path)) as client:
            task_id = client.submit_task("t")

            assert client.get_task(task_id).task_type == "t"
            assert {member.node_id for member in client.cluster().members} == set(NODES)

        before = peer_certificate(raft_addresses[0])
        renewed = authority.issue("broker")
        broken = re.sub(r"tls_key_path: .*", f"tls_key_path: {authority.issue('other').key}", sample)
        (tmp_path / "cluster.yaml").write_text(broken)
        os.kill(brokers[0].pid, signal.SIGHUP)
        brokers[0].wait_for_event("reload_refused")
        assert peer_certificate(raft_addresses[0]) == before

        (tmp_path / "cluster.yaml").write_text(sample)
        for broker, raft_address in zip(brokers, raft_addresses, strict=True):
            os.kill(broker.pid, signal.SIGHUP)
            broker.wait_for_event("reloaded")
            assert peer_certificate(raft_address) == ssl.PEM_cert_to_DER_cert(Path(renewed.cert).read_text())


def peer_certificate(raft_address: str) -> bytes:
    """Return the certificate that a node presents to its peers."""
    context = ssl.create_default_context()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    host, _, port = raft_address.partition(":")
    with socket.create_connection((host, int(port))) as connection, context.wrap_socket(connection) as tls:
        certificate = tls.getpeercert(binary_form=True)
        assert certificate is not None
        return certificate
