"""An object store's error names its innermost cause and the next step, for backups and for large values."""

import os
import ssl
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from lab.ports import ReservedPort
from tests.integration.broker.auth.certificates import Authority
from tests.support.faulty_store import FaultyStore
from tq import App, BrokerUnavailable, Offload, OffloadFailed
from tq.broker.backup.archive import Archive
from tq.object_stores import access as object_stores
from tq.object_stores.errors import summarize

URL = "s3://bucket/tq"
NO_SUCH_HOST = "x" * 70
"""The label is too long, so its lookup fails without a query."""


@pytest.fixture
def store(monkeypatch):
    for name in list(os.environ):
        if name.startswith(("AWS_", "SSL_CERT_")):
            monkeypatch.delenv(name)
    monkeypatch.setattr(object_stores, "REQUEST_RETRIES_MAX", 0)
    with FaultyStore() as server:
        for name, value in server.client_env.items():
            monkeypatch.setenv(name, value)
        monkeypatch.setenv("AWS_METADATA_ENDPOINT", server.endpoint)
        monkeypatch.setenv("NO_PROXY", f"127.0.0.1,{NO_SUCH_HOST}")
        yield server


@pytest.fixture
def closed():
    with ReservedPort() as port:
        yield port.address


@pytest.fixture(params=["backup", "large value"])
def error_at(request, store, closed, monkeypatch):
    """Return the error of a write to an endpoint."""

    def error_at(endpoint):
        for name in ("AWS_ENDPOINT", "AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3"):
            monkeypatch.setenv(name, endpoint)
        with pytest.raises((BrokerUnavailable, OffloadFailed)) as raised:
            if request.param == "backup":
                Archive(URL).write("name", b"")
            else:
                App(closed, offload=Offload(URL, above="1KiB")).task(name="keep")(len).send("x" * 2000)
        assert "\n" not in raised.value.text and "RetryError" not in raised.value.text
        return raised.value.text

    return error_at


@contextmanager
def tls_server(pair):
    """It answers every request with 501."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(pair.cert, pair.key)
    with ThreadingHTTPServer(("127.0.0.1", 0), BaseHTTPRequestHandler) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield f"https://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


def test_a_closed_port_is_named_without_the_endpoints_password(error_at, closed):
    text = error_at(f"http://user:hunter2@{closed}")

    assert "Connection refused; check the endpoint's address" in text and closed in text
    assert "hunter2" not in text


def test_an_unknown_host_is_named(error_at):
    text = error_at(f"http://{NO_SUCH_HOST}")

    assert "failed to lookup address" in text and text.endswith("check the endpoint's host name")


def test_a_private_ca_needs_the_variable_that_the_error_names(error_at, tmp_path, monkeypatch):
    authority = Authority(tmp_path, "private")
    with tls_server(authority.issue("store")) as endpoint:
        assert "UnknownIssuer; name a file with the store's CA in SSL_CERT_FILE" in error_at(endpoint)
        monkeypatch.setenv("SSL_CERT_FILE", str(authority.path))
        assert "certificate" not in error_at(endpoint)
    with tls_server(authority.issue("other", host="other.test")) as endpoint:
        assert "invalid certificate: NotValidForName; use a host name" in error_at(endpoint)


def test_a_refused_http_endpoint_names_the_variable_that_allows_it(error_at, store, monkeypatch):
    monkeypatch.delenv("AWS_ALLOW_HTTP")

    assert error_at(store.endpoint).endswith("set AWS_ALLOW_HTTP=true")


def test_missing_credentials_are_named(error_at, store, closed, monkeypatch):
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    monkeypatch.setenv("AWS_METADATA_ENDPOINT", f"http://{closed}")

    text = error_at(store.endpoint)

    assert f"{closed}/latest/api/token" in text and "no credentials are set" in text
    assert "~/.aws and AWS_PROFILE are not read" in text


def test_a_refusal_gets_no_advice_about_the_connection(error_at, store):
    store.refusals["PUT"] = 403

    text = error_at(store.endpoint)

    assert "403" in text and "endpoint" not in text and "no credentials" not in text


@pytest.mark.parametrize(
    ("recorded", "expected"),
    [
        (
            "Generic GCS error: Error performing token request: Error performing GET http://127.0.0.1:9/"
            "computeMetadata/v1/instance/service-accounts/default/token in 72µs"
            " - HTTP error: error sending request",
            "set GOOGLE_APPLICATION_CREDENTIALS",
        ),
        (
            "Generic MicrosoftAzure error: Error performing token request: Error performing GET"
            " http://127.0.0.1:9/metadata/identity/oauth2/token?api-version=2019-08-01 in 896µs"
            " - HTTP error: error sending request",
            "set AZURE_STORAGE_ACCOUNT_KEY",
        ),
        (
            "Generic S3 error: Error performing GET https://127.0.0.1:9/b/k in 2ms"
            " - HTTP error: error sending request"
            "\n\nDebug source:\n    error: InvalidMessage(\n        InvalidContentType,\n    ),",
            "does not speak TLS (InvalidContentType); check the endpoint's port, or use an http:// endpoint",
        ),
    ],
)
def test_recorded_errors_get_their_next_step(recorded, expected):
    assert summarize(Exception(recorded)).endswith(expected)


@pytest.mark.parametrize(
    "text",
    [
        "Error performing GET http://127.0.0.1:9/b/k?sv=1&sig=hunter2&se=2 in 1ms",
        "400 Bad Request: <Error><Code>ExpiredToken</Code><Token-0>hunter2</Token-0></Error>",
        'HTTP error: error sending request\n\nDebug source:\n    url: "http://127.0.0.1:9/?key=hunter2",\n',
    ],
)
def test_a_signature_a_token_and_the_rest_of_the_dump_stay_out(text):
    assert "hunter2" not in summarize(Exception(text))


@pytest.mark.parametrize(
    ("code", "next_step"),
    [("NoSuchBucket", "create the bucket"), ("ExpiredToken", "renew"), ("RequestTimeTooSkewed", "correct")],
)
def test_a_refusal_by_s3_has_a_next_step(code, next_step):
    assert f"; {next_step}" in summarize(Exception(f"400 Bad Request: <Error><Code>{code}</Code></Error>"))


@pytest.mark.parametrize("form", ["{}", '"http://{}"', "http://{} "])
def test_an_endpoint_that_makes_obstore_panic_is_a_failure_of_the_store(error_at, closed, form):
    text = error_at(form.format(closed))

    assert "write AWS_ENDPOINT as https://host:port" in text and closed not in text


@pytest.mark.parametrize("variable", ["AWS_ACCESS_KEY_ID", "AWS_SESSION_TOKEN"])
def test_a_credential_with_a_line_break_is_named_without_its_value(error_at, store, monkeypatch, variable):
    monkeypatch.setenv(variable, "hunter2\n")

    text = error_at(store.endpoint)

    assert "line break" in text and variable in text and "hunter2" not in text
