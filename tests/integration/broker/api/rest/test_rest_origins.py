"""Protection against DNS rebinding."""

import pytest

from tests.integration.broker.api.rest.serving import Keys, scripted
from tq.broker.auth.permissions import Permission

PAUSE = "/api/v1/queues/q/pause"
EVENTS = "/api/v1/events"


def page_at(host: str) -> dict[str, str]:
    """What a browser sends for a page of this address that calls its own address."""
    return {"host": host, "origin": f"http://{host}"}


@pytest.mark.parametrize(
    "host", ["evil.example", "evil.example:8080", "localhost.evil.example", "127.0.0.1.evil.example"]
)
async def test_rebindable_host_name_is_rejected(host: str) -> None:
    async with scripted() as server:
        refused = await server.http.post(PAUSE, headers=page_at(host))
        assert server.backend.seen == []
        program = await server.http.post(PAUSE, headers={"host": host})

    assert (refused.status_code, refused.json()["code"]) == (403, "PERMISSION_DENIED")
    assert "localhost" in refused.json()["error"] and "auth.enabled" in refused.json()["error"]
    assert program.status_code == 200


@pytest.mark.parametrize("host", ["localhost:8080", "tq.localhost", "127.0.0.1", "[::1]:8080", "LOCALHOST"])
async def test_localhost_and_ip_addresses_are_accepted(host: str) -> None:
    async with scripted() as server:
        assert (await server.http.post(PAUSE, headers=page_at(host))).status_code == 200


async def test_with_keys_a_page_may_have_any_name() -> None:
    async with scripted(access=Keys()) as server:
        headers = page_at("tq.example") | {"authorization": f"Bearer {Permission.ADMIN}"}
        assert (await server.http.post(PAUSE, headers=headers)).status_code == 200


async def test_an_origin_that_is_no_address_is_refused() -> None:
    async with scripted() as server:
        assert (await server.http.post(PAUSE, headers={"origin": "http://["})).status_code == 403


@pytest.mark.parametrize(
    ("origin", "headers", "status"),
    [
        ("http://localhost:81", {"x-forwarded-host": "localhost:81, inner"}, 200),
        ("https://localhost", {"host": "localhost:443"}, 200),
        ("http://localhost", {"host": "localhost:443"}, 403),
        ("http://localhost:81", {"x-forwarded-host": "localhost"}, 403),
        ("null", {"x-forwarded-host": ""}, 403),
        ("http://rebound.example", {"x-forwarded-host": "rebound.example"}, 403),
    ],
)
async def test_the_origin_must_match_the_host_that_a_proxy_passes_on(origin, headers, status) -> None:
    async with scripted() as server:
        assert (await server.http.post(PAUSE, headers={"origin": origin, **headers})).status_code == status


@pytest.mark.parametrize("prefix", ["tq", "//other.example", "/a/../b", '/"><b>', "/" + "a" * 200])
async def test_an_invalid_prefix_is_named_on_pages_and_does_not_fail_a_submit(prefix) -> None:
    async with scripted() as server:
        headers = {"x-forwarded-prefix": prefix}
        for path in ("/", "/openapi.json"):
            page = await server.http.get(path, headers=headers)
            assert page.status_code == 400 and "X-Forwarded-Prefix" in page.json()["error"]
        submitted = await server.http.post("/api/v1/tasks", json={"task_type": "a"}, headers=headers)
        assert submitted.headers["location"].startswith("/api/v1/tasks/")
