"""Protection against DNS rebinding."""

from __future__ import annotations

import pytest

from tests.integration.broker.api.rest.serving import run, scripted
from tests.integration.broker.api.rest.test_rest_access import Keys
from tq.broker.auth.permissions import Permission

PAUSE = "/api/v1/queues/q/pause"
EVENTS = "/api/v1/events"


def page_at(host: str) -> dict[str, str]:
    """What a browser sends for a page of this address that calls its own address."""
    return {"host": host, "origin": f"http://{host}"}


@pytest.mark.parametrize(
    "host", ["evil.example", "evil.example:8080", "localhost.evil.example", "127.0.0.1.evil.example"]
)
def test_rebindable_host_name_is_rejected(host: str) -> None:
    async def scenario() -> None:
        async with scripted() as server:
            refused = await server.http.post(PAUSE, headers=page_at(host))
            assert server.backend.seen == []
            program = await server.http.post(PAUSE, headers={"host": host})

        assert (refused.status_code, refused.json()["code"]) == (403, "PERMISSION_DENIED")
        assert "localhost" in refused.json()["error"] and "auth.enabled" in refused.json()["error"]
        assert program.status_code == 200

    run(scenario())


@pytest.mark.parametrize("host", ["localhost:8080", "tq.localhost", "127.0.0.1", "[::1]:8080", "LOCALHOST"])
def test_localhost_and_ip_addresses_are_accepted(host: str) -> None:
    async def scenario() -> None:
        async with scripted() as server:
            assert (await server.http.post(PAUSE, headers=page_at(host))).status_code == 200

    run(scenario())


def test_with_keys_a_page_may_have_any_name() -> None:
    async def scenario() -> None:
        async with scripted(access=Keys()) as server:
            headers = page_at("tq.example") | {"authorization": f"Bearer {Permission.ADMIN}"}
            assert (await server.http.post(PAUSE, headers=headers)).status_code == 200

    run(scenario())


def test_an_origin_that_is_no_address_is_refused() -> None:
    async def scenario() -> None:
        async with scripted() as server:
            assert (await server.http.post(PAUSE, headers={"origin": "http://["})).status_code == 403

    run(scenario())
