"""Error responses: status codes and the body {error, code, outcome, timestamp}."""

import re
from datetime import datetime

import httpx
import pytest

from tests.integration.broker.api.rest.serving import JSON, TASKS, scripted
from tq.broker.api.errors import status_of
from tq.broker.auth.rate_limit import RateLimiter
from tq.errors import BY_CODE, OutcomeUnknown, QueueFull, TqError
from tq.messages import Cancel, GetStats, Submit
from tq.model.ids import to_text

ONE = f"{TASKS}/018f3c1e-7c2a-7b1e-9a55-3f1f6f3c2b10"
SECRET = "c2VjcmV0LXBheWxvYWQ"


def check_shape(answer: httpx.Response) -> dict[str, str]:
    document: dict[str, str] = answer.json()
    assert answer.headers["content-type"] == "application/json"
    is_submit = answer.request.method == "POST" and answer.request.url.path in (TASKS, f"{TASKS}/batch")
    ids = {"task_ids"} if is_submit and document["code"] == OutcomeUnknown.code else set()
    assert document.keys() == {"error", "code", "outcome", "timestamp"} | ids
    assert document["outcome"] in ("rejected", "unavailable", "unknown")
    assert datetime.fromisoformat(document["timestamp"]).tzinfo is not None
    assert document["error"]
    return document


@pytest.mark.parametrize("kind", BY_CODE.values(), ids=list(BY_CODE))
async def test_every_broker_error_maps_to_its_status(kind: type[TqError]) -> None:
    async with scripted() as server:
        server.backend.replies[Cancel] = kind("because", retry_after_ms=1_500)
        answer = await server.http.delete(ONE)
        assert server.counters.rejections == {kind.code: 1}

    row = status_of(kind())
    document = check_shape(answer)
    assert (answer.status_code, document["code"], document["error"]) == (row.http, row.word, "because")
    assert document["outcome"] == kind.outcome
    assert answer.headers.get("retry-after") == ("2" if row.http in (429, 503) else None)


@pytest.mark.parametrize("path", [TASKS, f"{TASKS}/batch"])
async def test_shortcut_routes_report_errors_the_same_way(path: str) -> None:
    async with scripted() as server:
        server.backend.replies[Submit] = QueueFull("full", retry_after_ms=3_000)
        task = {"task_type": "t"}
        answer = await server.http.post(path, json={"tasks": [task]} if "batch" in path else task)

    assert (answer.status_code, check_shape(answer)["code"]) == (503, "QUEUE_DEPTH_EXCEEDED")
    assert answer.headers["retry-after"] == "3"


@pytest.mark.parametrize(
    ("method", "path", "status", "code"),
    [
        ("GET", "/nothing", 404, "NOT_FOUND"),
        ("GET", "/api/v1/tasks/", 404, "NOT_FOUND"),
        ("GET", "/api/v1/tasks/x/y", 404, "NOT_FOUND"),
        ("GET", f"{TASKS}/no-uuid", 400, "BAD_REQUEST"),
        ("GET", f"{TASKS}/{'0' * 500}", 400, "BAD_REQUEST"),
        ("DELETE", f"{ONE}?force=maybe", 400, "BAD_REQUEST"),
        ("PUT", TASKS, 405, "METHOD_NOT_ALLOWED"),
        ("GET", f"{TASKS}/batch", 405, "METHOD_NOT_ALLOWED"),
        ("TRACE", "/health", 405, "METHOD_NOT_ALLOWED"),
        ("GET", "/api/v1/events", 426, "UPGRADE_REQUIRED"),
    ],
)
async def test_routing_errors_use_the_standard_body(method: str, path: str, status: int, code: str) -> None:
    async with scripted() as server:
        answer = await server.http.request(method, path)

    assert (answer.status_code, check_shape(answer)["code"]) == (status, code)


@pytest.mark.parametrize(
    ("path", "allowed"),
    [(TASKS, "GET, POST"), (ONE, "DELETE, GET, PATCH"), (f"{TASKS}/batch", "POST"), ("/livez", "GET")],
)
async def test_wrong_method_gets_an_allow_header(path: str, allowed: str) -> None:
    async with scripted() as server:
        assert (await server.http.put(path)).headers["allow"] == allowed


BAD_BODIES = {
    "no json": (b"{", "body: Invalid JSON"),
    "no utf-8": (b'{"task_type":"\xff"}', "body: Invalid JSON"),
    "empty": (b"", "body: Invalid JSON"),
    "a list": (b"[]", "body: should be an object"),
    "no type": (b"{}", "task_type: is required"),
    "empty type": (b'{"task_type":""}', "task_type: "),
    "long type": (b'{"task_type":"' + b"t" * 256 + b'"}', "task_type: "),
    "control character": (b'{"task_type":"a\\u0000"}', "task_type: "),
    "lone surrogate": (b'{"task_type":"\\ud800"}', "body: Invalid JSON"),
    "unknown field": (b'{"task_type":"t","max_retires":1}', "max_retires: is not a known field"),
    "text for a number": (b'{"task_type":"t","max_retries":"3"}', "max_retries: "),
    "true for a number": (b'{"task_type":"t","priority":true}', "priority: "),
    "negative": (b'{"task_type":"t","max_retries":-1}', "max_retries: "),
    "fraction": (b'{"task_type":"t","max_retries":1.5}', "max_retries: "),
    "priority": (b'{"task_type":"t","priority":256}', "priority: "),
    "priority word": (b'{"task_type":"t","priority":"urgent"}', "priority: "),
    "nan": (b'{"task_type":"t","timeout_seconds":NaN}', "timeout_seconds: "),
    "infinity": (b'{"task_type":"t","timeout_seconds":1e999}', "timeout_seconds: "),
    "huge": (b'{"task_type":"t","timeout_seconds":' + b"9" * 400 + b"}", "timeout_seconds: "),
    "no time": (b'{"task_type":"t","timeout_seconds":0}', "timeout_seconds: "),
    "nan inside": (b'{"task_type":"t","payload_json":[NaN]}', "payload_json: NaN"),
    "deep": (b'{"task_type":"t","payload_json":' + b"[" * 9_999 + b"]" * 9_999 + b"}", "body: Invalid JSON"),
    "bad base64": (b'{"task_type":"t","payload":"%%%"}', "payload: "),
    "no padding": (b'{"task_type":"t","payload":"YQ"}', "payload: "),
    "bad id": (b'{"task_type":"t","task_id":"x"}', "task_id: "),
    "bad dependency": (b'{"task_type":"t","dependencies":["x"]}', "dependencies[0]: "),
    "bad time": (b'{"task_type":"t","schedule_at":"tomorrow"}', "schedule_at: "),
    "no such day": (b'{"task_type":"t","schedule_at":"2030-02-30T00:00:00Z"}', "schedule_at: "),
    "before 1970": (b'{"task_type":"t","schedule_at":"1969-12-31T23:59:59Z"}', "schedule_at: "),
    "beyond 9999": (b'{"task_type":"t","expires_at":"9999-12-31T23:59:59-12:00"}', "expires_at: "),
    "number for a time": (b'{"task_type":"t","schedule_at":1893456000}', "schedule_at: "),
    "two payloads": (b'{"task_type":"t","payload":"","payload_json":1}', "payload: "),
    "two times": (b'{"task_type":"t","schedule_at":"2030-01-01T00:00Z","delay_seconds":1}', "schedule_at: "),
    "key missing": (b'{"task_type":"t","unique_ttl":1}', "unique_ttl: "),
    "no delays": (b'{"task_type":"t","retry":{"strategy":"custom"}}', "retry.delays_seconds: "),
    "strategy": (b'{"task_type":"t","retry":{"strategy":"never"}}', "retry.strategy: "),
    "jitter": (b'{"task_type":"t","retry":{"jitter":1.1}}', "retry.jitter: "),
    "metadata": (b'{"task_type":"t","metadata":{"a":1}}', "metadata.a: "),
}


@pytest.mark.parametrize("name", BAD_BODIES)
async def test_a_malformed_task_is_refused_with_the_field_at_fault(name: str) -> None:
    body, says = BAD_BODIES[name]

    async with scripted() as server:
        answer = await server.http.post(TASKS, content=body, headers=JSON)
        assert server.backend.seen == []

    assert (answer.status_code, check_shape(answer)["code"]) == (400, "BAD_REQUEST")
    assert answer.json()["error"].startswith(says)


async def test_every_wrong_field_is_named_and_no_value_is_repeated() -> None:
    async with scripted() as server:
        task = {"task_type": SECRET * 30, "payload": SECRET, "queue": [SECRET], SECRET[:9]: 1}
        text = (await server.http.post(TASKS, json=task)).json()["error"]

    assert re.findall(r"(?:^|; )(\w+):", text) == ["task_type", "queue", "payload", SECRET[:9]]
    assert SECRET not in text


@pytest.mark.parametrize(
    "headers",
    [
        {},
        {"content-type": "text/plain"},
        {"content-type": "application/x-www-form-urlencoded"},
        JSON | {"content-encoding": "gzip"},
    ],
    ids=["none", "text", "form", "gzip"],
)
@pytest.mark.parametrize("path", [TASKS, f"{TASKS}/purge"])
async def test_bodies_that_are_not_plain_json_are_refused(path: str, headers: dict[str, str]) -> None:
    async with scripted() as server:
        answer = await server.http.post(path, content=b'{"status":"completed"}', headers=headers)

    assert (answer.status_code, check_shape(answer)["code"]) == (415, "UNSUPPORTED_MEDIA_TYPE")


async def test_a_write_that_gets_no_answer_in_time_is_unknown_and_a_read_unavailable() -> None:
    async with scripted(call_s_max=0.05) as server:
        server.backend.hold = True
        write = await server.http.post(TASKS, json={"task_type": "t"})
        read = await server.http.get("/api/v1/stats")

    assert (write.status_code, check_shape(write)["code"]) == (504, "OUTCOME_UNKNOWN")
    assert (read.status_code, check_shape(read)["code"]) == (503, "BROKER_UNAVAILABLE")


@pytest.mark.parametrize(
    ("method", "path", "body"),
    [
        ("POST", "nodes", {"node_id": "node4", "address": "host4:7379"}),
        ("DELETE", "nodes/node4", None),
        ("POST", "transfer", {}),
    ],
    ids=["add", "remove", "transfer"],
)
async def test_a_change_of_the_cluster_that_gets_no_answer_in_time_is_unknown(
    method: str, path: str, body: object
) -> None:
    async with scripted(call_s_max=0.05) as server:
        server.backend.hold = True
        answer = await server.http.request(method, f"/api/v1/cluster/{path}", json=body)

    assert (answer.status_code, check_shape(answer)["code"]) == (504, "OUTCOME_UNKNOWN")


@pytest.mark.parametrize("verb", [Submit, GetStats])
async def test_internal_error_hides_its_details(verb: type[Submit] | type[GetStats]) -> None:
    async with scripted() as server:
        server.backend.replies[verb] = server.backend.replies[Cancel]  # a reply of another verb
        if verb is Submit:
            answer = await server.http.post(TASKS, json={"task_type": "t"})
        else:
            answer = await server.http.get("/api/v1/stats")

    assert (answer.status_code, check_shape(answer)["code"]) == (500, "INTERNAL")
    assert "TaskRef" not in answer.text and "Traceback" not in answer.text


async def test_rate_limits_are_reported_in_headers_and_a_batch_costs_its_size() -> None:
    async with scripted(rates=RateLimiter(lambda: 0, per_address=10)) as server:
        first = await server.http.post(TASKS, json={"task_type": "t"})
        batch = await server.http.post(f"{TASKS}/batch", json={"tasks": [{"task_type": "t"}] * 9})
        refused = await server.http.get("/api/v1/stats")
        probe = await server.http.get("/health")

    limits = [answer.headers["x-ratelimit-remaining"] for answer in (first, batch, refused)]
    assert limits == ["9", "0", "0"]
    assert (refused.status_code, check_shape(refused)["code"]) == (429, "RATE_LIMIT_EXCEEDED")
    assert (refused.headers["x-ratelimit-limit"], refused.headers["retry-after"]) == ("10", "1")
    assert int(refused.headers["x-ratelimit-reset"]) >= 1
    assert probe.status_code == 200


@pytest.mark.parametrize("origin", ["http://evil.example", "null", "http://127.0.0.1:1"])
async def test_pages_of_other_origins_may_change_nothing(origin: str) -> None:
    async with scripted() as server:
        headers = {"origin": origin}
        refused = await server.http.post("/api/v1/queues/q/pause", headers=headers)
        assert server.backend.seen == []
        own = await server.http.post(
            "/api/v1/queues/q/pause", headers={"origin": f"http://{server.host}:{server.port}"}
        )

    assert (refused.status_code, check_shape(refused)["code"]) == (403, "PERMISSION_DENIED")
    assert own.status_code == 200


@pytest.mark.parametrize("place", ["", "tasks[1]."])
async def test_rules_between_fields_are_named_beside_wrong_fields(place: str) -> None:
    task = {
        "task_type": "t",
        "priority": 256,
        "payload": "",
        "payload_json": 1,
        "unique_ttl": 1,
        "schedule_at": "2030-01-01T00:00Z",
        "delay_seconds": 1,
        "retry": {"strategy": "custom"},
    }
    path, body = (f"{TASKS}/batch", {"tasks": [{"task_type": "t"}, task]}) if place else (TASKS, task)

    async with scripted() as server:
        text = (await server.http.post(path, json=body)).json()["error"]

    wrong = ["priority", "payload", "schedule_at", "unique_ttl", "retry.delays_seconds"]
    assert re.findall(r"(?:^|; )(\S+):", text) == [place + name for name in wrong]


@pytest.mark.parametrize("path", [TASKS, f"{TASKS}/batch"])
async def test_a_submit_of_unknown_outcome_names_the_ids_that_were_made(path: str) -> None:
    async with scripted() as server:
        server.backend.replies[Submit] = OutcomeUnknown()
        task = {"task_type": "t"}
        answer = await server.http.post(path, json={"tasks": [task, task]} if "batch" in path else task)

    [submit] = server.backend.seen
    assert isinstance(submit, Submit)
    assert answer.json()["task_ids"] == [to_text(each.task_id) for each in submit.tasks]
