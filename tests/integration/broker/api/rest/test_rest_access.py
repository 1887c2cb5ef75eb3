"""Authentication, permissions and rate limiting on every route."""

from typing import Any

import pytest

from tests.integration.broker.api.rest.serving import JSON, VIEW, Keys, ScriptedServer, scripted
from tq.broker.api.rest.openapi import ANY_KEY, NO_PERMISSION, PERMISSION, VERB
from tq.broker.auth.permissions import PERMISSION_OF, Permission
from tq.broker.auth.rate_limit import RateLimiter
from tq.errors import BadRequest
from tq.messages import GetTask, Submit, Watch, Watching
from tq.model.ids import new_id, to_text
from tq.model.task import COMPLETED

BODIES: dict[tuple[str, str], Any] = {
    ("patch", "/api/v1/tasks/{task_id}"): {"priority": 1},
    ("post", "/api/v1/tasks"): {"task_type": "t"},
    ("post", "/api/v1/tasks/batch"): {"tasks": [{"task_type": "t"}]},
    ("post", "/api/v1/tasks/purge"): {"status": "completed"},
    ("post", "/api/v1/tasks/bulk/cancel"): {"filter": {}},
    ("post", "/api/v1/tasks/bulk/retry"): {"filter": {}},
    ("post", "/api/v1/tasks/bulk/delete"): {"filter": {}},
    ("put", "/api/v1/limits/{scope}/{name}"): {"concurrency": 1},
}
WHO_AM_I = "/api/v1/me"
"""Needs a valid key but no permission."""
OPEN = {"/docs/{name}", "/docs", "/openapi.json"}
"""Documentation routes, which expose no broker data."""


async def status_of(server: ScriptedServer, method: str, path: str, authorization: str | None) -> int:
    address = (
        path.replace("{task_id}", to_text(new_id())).replace("{queue}", "mail").replace("{worker}", "w1")
    )
    address = address.replace("{scope}", "queue")
    headers = {} if authorization is None else {"authorization": authorization}
    answer = await server.http.request(method, address, json=BODIES.get((method, path)), headers=headers)
    return answer.status_code


async def calls(server: ScriptedServer) -> list[tuple[str, str, str | None]]:
    """(method, path, permission) of every call that OpenAPI has."""
    document = (await server.http.get("/openapi.json")).json()
    return [
        (method, path, None if operation[PERMISSION] == NO_PERMISSION else operation[PERMISSION])
        for path, item in document["paths"].items()
        for method, operation in item.items()
    ]


async def test_every_route_declares_its_request_type_and_permission() -> None:
    verbs = {verb.__name__: permission for verb, permission in PERMISSION_OF.items()}

    async with scripted() as server:
        document = (await server.http.get("/openapi.json")).json()
        me = document["paths"].pop(WHO_AM_I)["get"]
        operations = [operation for item in document["paths"].values() for operation in item.values()]

    assert me[PERMISSION] == ANY_KEY and VERB not in me
    assert len(operations) >= 25
    for operation in operations:
        assert (verbs[operation[VERB]] or NO_PERMISSION) == operation[PERMISSION], operation


async def test_openapi_lists_every_route_except_the_docs() -> None:
    async with scripted() as server:
        document = (await server.http.get("/openapi.json")).json()
        app = server.server.config.loaded_app._app
        hidden = {
            path.replace(":path", "")
            for path in {route.path for route in app.routes}
            if not any(known.endswith(path.replace(":path", "")) for known in document["paths"])
        }

    assert hidden == OPEN | {"/api/v1/events"}


async def test_without_a_known_key_only_probes_are_answered() -> None:
    async with scripted(access=Keys()) as server:
        server.backend.replies[GetTask] = VIEW._replace(state=COMPLETED)  # so that its stream ends
        for method, path, permission in await calls(server):
            for authorization in (None, "Bearer wrong", "Basic YTpi", "Bearer", "admin"):
                status = await status_of(server, method, path, authorization)
                assert (status == 401) == (permission is not None), (method, path, authorization)


async def test_rejected_key_gets_the_authentication_scheme() -> None:
    async with scripted(access=Keys()) as server:
        answer = await server.http.get("/api/v1/stats")

    assert answer.headers["www-authenticate"] == 'Bearer realm="tq"'


@pytest.mark.parametrize("held", Permission)
async def test_a_key_may_call_what_its_permission_covers_and_nothing_else(held: Permission) -> None:
    async with scripted(access=Keys()) as server:
        server.backend.replies[GetTask] = VIEW._replace(state=COMPLETED)  # so that its stream ends
        for method, path, permission in await calls(server):
            status = await status_of(server, method, path, f"bearer {held}")
            may = permission in (None, ANY_KEY) or held in (permission, Permission.ADMIN)
            assert (status == 403) != may, (method, path, held)
            assert status != 401


async def test_unauthenticated_body_is_not_read() -> None:
    async with scripted(access=Keys()) as server:
        answer = await server.http.post("/api/v1/tasks", content=b"{", headers={"content-type": "x"})

    assert answer.status_code == 401


MALFORMED = [
    ("GET", "/api/v1/tasks?limit=x"),
    ("GET", "/api/v1/tasks?limit=1&limit=2"),
    ("GET", "/api/v1/tasks/no-uuid"),
    ("DELETE", "/api/v1/tasks/no-uuid"),
    ("POST", "/api/v1/tasks"),
    ("POST", "/api/v1/tasks/batch"),
    ("POST", "/api/v1/tasks/purge"),
    ("GET", "/api/v1/stats?x=1"),
    ("GET", "/api/v1/me?x=1"),
    ("GET", "/metrics?x=1"),
]


@pytest.mark.parametrize(("method", "path"), MALFORMED)
async def test_authentication_precedes_validation(method: str, path: str) -> None:
    async with scripted(access=Keys()) as server:
        anonymous = await server.http.request(method, path)
        worker = {"authorization": f"bearer {Permission.WORK_TASKS}"}
        denied = await server.http.request(method, path, headers=worker)

    assert anonymous.status_code == 401
    assert denied.status_code == (400 if path.startswith("/api/v1/me?") else 403)


@pytest.mark.parametrize(("method", "path"), MALFORMED)
async def test_malformed_request_counts_against_the_rate_limit(method: str, path: str) -> None:
    async with scripted(rates=RateLimiter(lambda: 0, per_address=2)) as server:
        answers = [await server.http.request(method, path, headers=JSON) for _ in range(3)]

    assert [answer.status_code for answer in answers] == [400, 400, 429]
    assert [answer.headers["x-ratelimit-remaining"] for answer in answers] == ["1", "0", "0"]


async def test_rejected_request_is_counted_once() -> None:
    async with scripted(rates=RateLimiter(lambda: 0, per_address=2)) as server:
        server.backend.replies[Submit] = BadRequest("dependencies: do not exist")
        answers = [await server.http.post("/api/v1/tasks", json={"task_type": "t"}) for _ in range(3)]

    assert [answer.status_code for answer in answers] == [400, 400, 429]


async def test_long_poll_is_counted_once() -> None:
    async with scripted(rates=RateLimiter(lambda: 0, per_address=1)) as server:
        server.backend.replies[Watch] = Watching(ended=(VIEW,), unknown=())
        server.backend.replies[GetTask] = VIEW
        answers = [await server.http.get(f"/api/v1/tasks/{to_text(VIEW.task_id)}?wait=5") for _ in range(2)]

    assert [answer.status_code for answer in answers] == [200, 429]
