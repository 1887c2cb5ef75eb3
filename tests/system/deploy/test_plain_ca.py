"""Certificates as an operator makes them by hand."""

import ssl
from pathlib import Path

import pytest

from lab.builds import run
from tests.integration.client.driver import FLAVOURS, ClientDriver
from tests.integration.client.fake_broker import FakeBroker
from tq.client.tls import context_of_environment


@pytest.mark.parametrize("flavour", FLAVOURS)
def test_a_ca_from_a_plain_openssl_command_is_trusted_when_it_is_named(flavour: str, tmp_path: Path) -> None:
    """It lacks the keyUsage that Python's default context demands."""
    new = ("openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "group:P-256", "-nodes")
    run(*new, "-subj", "/CN=ca", "-keyout", "ca.key", "-out", "ca.pem", directory=tmp_path)
    signed = ("-CA", "ca.pem", "-CAkey", "ca.key", "-addext", "subjectAltName=IP:127.0.0.1,DNS:localhost")
    run(
        *new,
        "-subj",
        "/CN=broker",
        *signed,
        "-keyout",
        "broker.key",
        "-out",
        "broker.pem",
        directory=tmp_path,
    )
    at_broker = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    at_broker.load_cert_chain(tmp_path / "broker.pem", tmp_path / "broker.key")
    tls = context_of_environment({"TQ_TLS_CA": str(tmp_path / "ca.pem")})

    with FakeBroker(tls=at_broker) as broker, ClientDriver(flavour, broker.address, tls=tls) as client:
        client.submit_task("mail")

    assert len(broker.order) == 1
