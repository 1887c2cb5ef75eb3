"""Whom a broker without keys lets in. `tests/faults/hosts/test_strangers.py` uses real networks."""

import pytest

from tq.broker.api.rest.origins import check_host
from tq.broker.auth.permissions import OpenAccess
from tq.broker.auth.setup import own_names_of
from tq.config import load_broker
from tq.config.reach import Reach
from tq.errors import AuthenticationFailed, PermissionDenied

CALLERS = ("127.0.0.1", "10.0.0.7", "192.0.2.7", "")
PAGE = {"accept-language": "en"}
LOOPBACK, PRIVATE = "127.0.0.1", "10.0.0.1"


def verdict_of(reach, address):
    found = []
    OpenAccess(reach).authenticate("any key", found.append, address)
    return found[0]


@pytest.mark.parametrize(
    ("reach", "served"), [(Reach.LOOPBACK, 1), (Reach.PRIVATE_NETWORKS, 2), (Reach.EVERYONE, 4)]
)
def test_callers_beyond_the_reach_are_refused(reach, served):
    refused = [each for each in CALLERS if isinstance(verdict_of(reach, each), AuthenticationFailed)]

    assert refused == list(CALLERS[served:])


@pytest.mark.parametrize(
    ("address", "remedy"), [("10.0.0.7", "TQ_HOST=0.0.0.0"), ("192.0.2.7", "enabled: false")]
)
def test_a_refusal_names_the_remedy_that_lets_this_caller_in(address, remedy):
    text = verdict_of(Reach.LOOPBACK, address).text

    assert address in text and "auth.enabled" in text and remedy in text


def is_accepted(server, host, headers, settings=None):
    config = load_broker(None, {}, {"host": "Broker.example"} | (settings or {}))
    pairs = [(name.encode(), value.encode()) for name, value in {"host": host, **headers}.items()]
    try:
        check_host({"server": (server, 8080), "headers": pairs}, own_names_of(config))
    except PermissionDenied:
        return False
    return True


@pytest.mark.parametrize("headers", [PAGE, {"origin": "http://page.example"}, PAGE | {"user-agent": "curl"}])
@pytest.mark.parametrize("server", [LOOPBACK, PRIVATE])
@pytest.mark.parametrize("host", ["page.example:8080", "page.example.", "a.internal.example", "notlocal.al"])
def test_a_page_under_a_strangers_name_is_refused(server, host, headers):
    assert not is_accepted(server, host, headers)
    assert not is_accepted(server, host, headers | {"x-forwarded-host": "localhost"})
    assert not is_accepted(server, "localhost", headers | {"x-forwarded-host": host})
    assert is_accepted(server, host, headers, {"auth-enabled": "false"})


@pytest.mark.parametrize("host", ["host1:8080", "tq.internal", "TQ.Local", "tq.shop.svc", "broker.example"])
def test_a_page_under_a_private_or_own_name_passes_except_over_loopback(host):
    assert is_accepted(PRIVATE, host, PAGE) and not is_accepted(LOOPBACK, host, PAGE)


@pytest.mark.parametrize("host", ["localhost:8080", "tq.localhost", "192.0.2.1", "[::1]:8080"])
def test_a_page_at_an_address_passes(host):
    assert is_accepted(LOOPBACK, host, PAGE) and is_accepted(PRIVATE, host, PAGE)


@pytest.mark.parametrize("headers", [{}, {"accept-language": "*", "sec-fetch-mode": "cors"}])
def test_scripts_and_nodes_fetch_may_use_any_name(headers):
    assert is_accepted(LOOPBACK, "page.example", headers)
