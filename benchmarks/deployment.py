"""One broker or three behind one interface, with or without TLS and API keys."""

import json
import ssl
import subprocess
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from pathlib import Path
from typing import NamedTuple

import bcrypt

from benchmarks.cluster_lab import NODES, cluster_lab
from benchmarks.harness import DEPTH_MAX, SCRATCH, lab
from benchmarks.rest import rest_address
from lab.network import Direct
from lab.processes import Process

UNREACHED_PER_SECOND = 1_000_000
"""A rate limit that the broker must check, but that no benchmark reaches."""

ApiKeys = Mapping[str, Mapping[str, object]]
"""Each key, and its settings in `auth.api_keys` apart from the hash."""


class Deployment(NamedTuple):
    """Running brokers. The leader comes first in `addresses`. `certificate` is None without TLS."""

    directory: Path
    addresses: str
    certificate: Path | None
    leader: Process
    followers: tuple[Process, ...] = ()

    def tcp_address(self) -> tuple[str, int]:
        host, port = self.addresses.split(",")[0].split(":")
        return host, int(port)

    def rest_address(self) -> tuple[str, int]:
        return rest_address(self.leader)

    def tls_context(self) -> ssl.SSLContext | None:
        return ssl.create_default_context(cafile=self.certificate) if self.certificate else None


@contextmanager
def deployed(nodes: int, api_keys: ApiKeys | None = None) -> Iterator[Deployment]:
    """Run one broker or three for the block. With `api_keys`, they also have TLS and a queue limit."""
    SCRATCH.mkdir(parents=True, exist_ok=True)
    start = _one_node if nodes == 1 else _three_nodes
    with tempfile.TemporaryDirectory(dir=SCRATCH) as name, start(Path(name), api_keys or {}) as deployment:
        yield deployment


@contextmanager
def _one_node(directory: Path, api_keys: ApiKeys) -> Iterator[Deployment]:
    certificate = _write_certificate(directory, ["127.0.0.1"]) if api_keys else None
    config = directory / "tq.yaml"
    config.write_text(json.dumps(_config_sections(certificate, api_keys)))  # JSON is valid YAML
    with lab({"TQ_CONFIG": str(config)}) as alone:
        yield Deployment(directory, alone.address, certificate, alone.broker)


@contextmanager
def _three_nodes(directory: Path, api_keys: ApiKeys) -> Iterator[Deployment]:
    with closing(Direct(NODES, rest=True)) as network:
        hosts = [network.address_of(node).host for node in NODES]
        certificate = _write_certificate(directory, hosts) if api_keys else None
        with cluster_lab(network, sections=_config_sections(certificate, api_keys)) as cluster:
            brokers = cluster.brokers
            leader = brokers.processes[brokers.wait_for_leader()]
            followers = tuple(brokers.processes[node] for node in brokers.followers())
            yield Deployment(directory, cluster.addresses, certificate, leader, followers)


def _write_certificate(directory: Path, hosts: list[str]) -> Path:
    """Write a self-signed certificate, with its private key beside it."""
    names = ",".join(f"IP:{host}" for host in hosts)
    request = f"req -x509 -newkey rsa:2048 -nodes -days 90 -subj /CN=tq -addext subjectAltName={names}"
    command = ["openssl", *request.split(), "-out", "broker.pem", "-keyout", "broker.key"]
    subprocess.run(command, cwd=directory, check=True, capture_output=True)
    return directory / "broker.pem"


def _config_sections(certificate: Path | None, api_keys: ApiKeys) -> dict[str, dict[str, object]]:
    if certificate is None:
        return {}
    private_key = certificate.with_suffix(".key")
    keys = [
        {**settings, "key_hash": _hash(key), "rate_limit_per_second": UNREACHED_PER_SECOND}
        for key, settings in api_keys.items()
    ]
    return {
        "broker": {"queue_depth_threshold": DEPTH_MAX, "max_queue_depth": DEPTH_MAX},
        "api": {"tls_cert_path": str(certificate), "tls_key_path": str(private_key), "enable_tls": True},
        "auth": {"enabled": True, "api_keys": keys},
    }


def _hash(key: str) -> str:
    return bcrypt.hashpw(key.encode(), bcrypt.gensalt(6)).decode()
