"""Which certificate authorities Node trusts. With the same variables, Python trusts the system's too."""

import os

import pytest

from lab.processes import TCP_ONLY, broker_address
from tests.conformance.node import evaluate
from tests.integration.broker.auth.certificates import Authority
from tests.support.brokers import start_broker

SEND = """
    const app = new tq.App(JSON.parse(process.env.APP_OPTIONS ?? "{}"));
    return app.external("add").send().then(() => "sent", (error) => error.name);
"""


@pytest.fixture(scope="module")
def authorities(tmp_path_factory):
    return {name: Authority(tmp_path_factory.mktemp(name), name) for name in ("ours", "other")}


@pytest.fixture(scope="module")
def address(authorities, tmp_path_factory):
    cert, key = authorities["ours"].issue("broker", host="127.0.0.1")
    settings = {"api": {"enable_tls": True, "tls_cert_path": cert, "tls_key_path": key}}
    with start_broker(tmp_path_factory.mktemp("broker"), *TCP_ONLY, settings=settings) as broker:
        yield broker_address(broker)


@pytest.mark.parametrize(
    ("variables", "expected"),
    [
        ({"SSL_CERT_FILE": "ours"}, "sent"),
        ({"SSL_CERT_FILE": "ours", "TQ_TLS": "", "APP_OPTIONS": '{"tls": true}'}, "sent"),
        ({"SSL_CERT_FILE": "ours", "NODE_OPTIONS": "--use-openssl-ca"}, "sent"),
        ({"SSL_CERT_FILE": "other", "NODE_EXTRA_CA_CERTS": "ours"}, "sent"),
        ({"SSL_CERT_FILE": "other"}, "AuthenticationFailed"),
        ({"SSL_CERT_FILE": "missing.pem"}, "AuthenticationFailed"),
        ({"SSL_CERT_FILE": "ours", "TQ_TLS_CA": "other"}, "AuthenticationFailed"),
    ],
    ids=str,
)
def test_the_systems_authorities_are_trusted_unless_one_is_named(authorities, address, variables, expected):
    paths = {name: authorities[value].path for name, value in variables.items() if value in authorities}
    env = os.environ | {"TQ_BROKER_ADDR": address, "TQ_TLS": "true"} | variables | paths

    assert evaluate(SEND, env) == expected
