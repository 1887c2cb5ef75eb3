"""The prefix /ns/NAME and the routes that manage namespaces. System tests cover isolation."""

import pytest

from tests.integration.broker.api.rest.serving import TASKS, running
from tq.broker.metrics.samples import LABELS_MAX

NAMESPACES = "/api/v1/namespaces"


@pytest.fixture
async def http(tmp_path):
    async with running(tmp_path) as broker:
        (await broker.http.post(NAMESPACES, json={"name": "shop"})).raise_for_status()
        yield broker.http


@pytest.mark.parametrize("proxy", ["", "/tq"])
async def test_links_keep_both_prefixes(http, proxy):
    http.headers["X-Forwarded-Prefix"] = proxy
    for path, body in ((TASKS, {"task_type": "t"}), ("/api/v1/workflows", {"group": []})):
        location = (await http.post(f"/ns/shop{path}", json=body)).headers["location"]
        assert location.startswith(f"{proxy}/ns/shop{path}/")
        assert (await http.get(location.removeprefix(proxy))).status_code == 200
        assert (await http.get(location.removeprefix(f"{proxy}/ns/shop"))).status_code == 404
    assert (await http.get("/ns/shop/openapi.json")).json()["servers"] == [{"url": f"{proxy}/ns/shop"}]
    for path in ("", "/", "/tasks", "/docs", "/docs/start.js"):
        assert (await http.get(f"/ns/shop{path}")).status_code == 200


@pytest.mark.parametrize(
    ("prefix", "status"),
    [
        ("/ns/", 400),
        ("/ns/%2A", 400),
        ("/ns/a%0d%0ab", 400),
        (f"/ns/{'a' * 64}", 400),
        ("/ns/shop/ns/shop", 404),
    ],
)
async def test_malformed_prefix_never_means_default(http, prefix, status):
    assert (await http.post(prefix + TASKS, json={"task_type": "t"})).status_code == status
    assert [each["waiting"] for each in (await http.get(NAMESPACES)).json()["namespaces"]] == [0, 0]


async def test_patch_changes_what_it_names_and_null_lifts_it(http):
    async def patch(**settings):
        return (await http.patch(f"{NAMESPACES}/shop", json=settings)).json()["settings"]

    given = {"submit_rate": "5/m", "max_connections": 2, "retention_seconds": 1.5}
    given["dead_letter_retention_seconds"] = 0
    assert await patch(**given) == given | {"max_waiting": 10_000}
    assert await patch(max_waiting=None) == given | {"max_waiting": None}
    assert set((await patch(**dict.fromkeys(given))).values()) == {None}


@pytest.mark.parametrize(
    ("method", "path", "body", "text"),
    [
        ("POST", "", {"name": "Shop"}, "name: should be 1 to 63 of a-z"),
        ("POST", "", {"name": "shop", "max_waiting": 5}, "exists with other settings"),
        ("PATCH", "/shop", {}, "nothing to change"),
        ("PATCH", "/shop", {"max_waiting": -1}, "max_waiting"),
        ("PATCH", "/shop", {"submit_rate": "5/2d"}, "at most a day"),
        ("PATCH", "/typo", {"max_waiting": 1}, "'typo' does not exist"),
        ("DELETE", "/shop", None, "send ?confirm=shop"),
        ("DELETE", "/shop?confirm=true", None, "send ?confirm=shop"),
        ("DELETE", "/default?confirm=default", None, "cannot be deleted"),
    ],
)
async def test_bad_change_is_explained_and_has_no_effect(http, method, path, body, text):
    before = (await http.get(NAMESPACES)).json()
    assert text in (await http.request(method, NAMESPACES + path, json=body)).json()["error"]
    assert (await http.get(NAMESPACES)).json() == before


async def test_namespaces_share_the_label_limit_and_deletion_frees_labels(http):
    async def fill(prefix):
        tasks = [{"task_type": f"t{number}", "queue": f"q{number}"} for number in range(LABELS_MAX - 20)]
        (await http.post(f"{prefix}{TASKS}/batch", json={"tasks": tasks})).raise_for_status()
        lines = (await http.get("/metrics")).text.splitlines()
        return [line for line in lines if line.startswith("tq_queue_pending{")]

    await fill("/ns/shop")
    series = await fill("")
    assert len(series) == LABELS_MAX + 1
    assert 'tq_queue_pending{queue="other",tq_namespace="shop"} 60.0' in series

    await http.delete(f"{NAMESPACES}/shop?confirm=shop")
    await http.post(NAMESPACES, json={"name": "next"})
    await http.post(f"/ns/next{TASKS}", json={"task_type": "t"})
    page = (await http.get("/metrics")).text
    assert 'tq_queue_pending{queue="default",tq_namespace="next"} 1.0' in page
    assert '"shop"' not in page


async def test_full_broker_does_not_reveal_how_many_tasks_the_others_have(tmp_path):
    async with running(tmp_path, "broker: {queue_depth_threshold: 20}") as broker:
        await broker.http.post(NAMESPACES, json={"name": "shop"})
        await broker.http.post(f"{TASKS}/batch", json={"tasks": [{"task_type": "t"}] * 17})
        refused = await broker.http.post(f"/ns/shop{TASKS}/batch", json={"tasks": [{"task_type": "t"}] * 9})
    assert "all namespaces share a limit of 20" in refused.json()["error"]
    assert "17" not in refused.json()["error"]
