"""The broker URL in a framework's settings."""

import ssl

import pytest

from tq import BadRequest
from tq.integrations.broker_url import parse_broker_url


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        ("tq://b1", (("b1:6379",), None, None, {})),
        ("tq://:a%2Fb@b1:1,[::1]:2/", (("b1:1", "[::1]:2"), "a/b", None, {})),
        ("TQ://:a/b?c@d@b1//?tls=1&order=x", (("b1:6379",), "a/b?c@d", True, {"order": "x"})),
        ("tq://b1,b2:2/shop?tls=0", (("b1:6379/shop", "b2:2/shop"), None, False, {})),
        ("tq://b1/%2F", (("b1:6379",), None, None, {})),
        ("tq://b1?tls=off", (("b1:6379",), None, False, {})),
    ],
)
def test_a_url_gives_addresses_key_and_options(url, expected):
    assert parse_broker_url(url, ["order"]) == expected


def test_tls_uses_the_settings_of_the_environment(monkeypatch):
    monkeypatch.setenv("TQ_TLS_INSECURE", "1")

    assert parse_broker_url("tq://b1?tls=1").tls.verify_mode == ssl.CERT_NONE


@pytest.mark.parametrize(
    ("url", "message"),
    [
        ("redis://:secret@b1", "starts with tq://"),
        ("tq://secret@b1", "no user names"),
        ("tq://:secret", "names no host"),
        ("tq://:secret@", "no broker address"),
        ("tq://:secret@b1/Shop_1", "is a namespace"),
        ("tq://:secret@b1?ssl=1", "no option 'ssl'"),
        ("tq://:secret@b1?tls=maybe", "write tls=1"),
    ],
)
def test_an_invalid_url_is_refused_without_quoting_the_key(url, message):
    with pytest.raises(BadRequest, match=message) as caught:
        parse_broker_url(url)

    assert "secret" not in str(caught.value)
