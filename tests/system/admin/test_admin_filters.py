"""The command, the client and REST select the same tasks, and a bad filter changes nothing."""

import random
import time

import httpx
import pytest

from tests.support.admin import Admin
from tests.support.brokers import start_broker
from tests.support.filters import random_filters, random_task
from tq import Client, Concurrency, Rate, Task
from tq.errors import BadRequest
from tq.model import ids


class Site:
    def __init__(self, address, client, http):
        self.admin, self.client, self.http = Admin(address), client, http

    def listed(self, status):
        return {task.task_id for task in self.client.list_tasks(status=status, limit=1_000).tasks}

    def post(self, path, **body):
        return self.http.post(path, json=body).raise_for_status().json()


@pytest.fixture(scope="module")
def started(tmp_path_factory):
    with start_broker(tmp_path_factory.mktemp("selector"), "--grpc-port", "null") as broker:
        found = broker.wait_for_event("ready")["addresses"]
        with Client(found["tcp"]) as client, httpx.Client(base_url=f"http://{found['rest']}/api/v1") as http:
            yield Site(found["tcp"], client, http)


@pytest.fixture
def site(started):
    yield started
    for status in ("pending", "cancelled"):
        started.client.purge(status)


def flags(rng, filters):
    """Spell the filters in one of the ways that the command takes."""
    words = []
    for name, value in filters.items():
        flag = rng.choice(("--type", "--task-type")) if name == "task_type" else f"--{name}"
        words += rng.choice(([flag, value], [f"{flag}={value}"]))
    return words


@pytest.mark.parametrize("seed", range(12))
def test_every_interface_takes_exactly_the_tasks_that_match(site, seed):
    rng = random.Random(seed)
    tasks, filters = [random_task(rng) for _ in range(120)], random_filters(rng)
    site.client.submit_tasks([each.spec for each in tasks])
    expected = {ids.to_text(each.spec.task_id) for each in tasks if each.matches(filters)}
    admin, client, words = site.admin, site.client, flags(rng, filters)
    exact = {name: value for name, value in filters.items() if name != "task_type"}

    pages = [admin.document("list", "--limit", "200", *words), site.http.get("/tasks", params=filters).json()]
    found = [{task.task_id for task in client.list_tasks(**filters).tasks}]
    if exact == filters:
        pages += [admin.document("search", "--limit", "200", *words)]
        pages += [site.http.get("/search", params=filters | {"limit": 100}).json()]
        found += [{task.task_id for task in client.search_tasks(limit=100, **filters).tasks}]
    assert all(
        each == expected for each in found + [{one["task_id"] for one in page["tasks"]} for page in pages]
    )
    totals = admin.document("count", *words), site.http.get("/count", params=filters).json()
    assert {client.count_tasks(**filters).total, *(each["total"] for each in totals)} == {len(expected)}

    cancelled = filters | {"status": "cancelled"}
    cancel, retry, purge = zip(
        (
            lambda: admin.document("cancel", "--yes", *words)["done"],
            lambda: admin.document("retry", "--yes", "--status", "cancelled", *words)["done"],
            lambda: admin.document("purge", "--yes", "--status", "cancelled", "--older-than", "0", *words)[
                "purged"
            ],
        ),
        (
            lambda: client.cancel_tasks(**filters),
            lambda: client.retry_tasks(**cancelled),
            lambda: client.purge("cancelled", **filters),
        ),
        (
            lambda: site.post("/tasks/bulk/cancel", filter=filters)["done"],
            lambda: site.post("/tasks/bulk/retry", filter=cancelled)["done"],
            lambda: site.post("/tasks/purge", **cancelled)["purged"],
        ),
        strict=True,
    )
    assert (cancel[seed % 3](), site.listed("cancelled")) == (len(expected), expected)
    client.cancel_tasks(status="pending")
    assert (retry[seed % 3](), site.listed("pending")) == (len(expected), expected)
    client.cancel_tasks(status="pending")
    everything = site.listed("cancelled")
    assert (purge[seed % 3](), everything - site.listed("cancelled")) == (len(expected), expected)


@pytest.mark.parametrize(
    ("words", "named"),
    [
        ((), "ID or filters"),
        (("--key", ""), "--key"),
        (("--queue=",), "--queue"),
        (("--key", "a", "--key", "acme"), "--key"),
        (("--kye", "acme"), "--kye"),
        (("--argument", "acme"), "argument"),
        (("--since", "soon"), "--since"),
        (("--since", "1h", "--until", "2h"), "since"),
        (("--status", "completed"), "--status"),
        (("--group", "00ff"), "--group"),
        (("--key", "acme", ids.to_text(bytes(16))), "ID or filters"),
    ],
)
def test_a_bad_filter_of_the_command_is_named(site, words, named):
    site.client.submit_task("echo", fair_by="acme")

    done = site.admin.run("cancel", "--yes", *words)

    assert (done.exit_code, site.listed("cancelled")) == (2, set()) and named in done.errors


@pytest.mark.parametrize(
    "filters",
    [
        {"key": ""},
        {"key": None},
        {"key": 7},
        {"kye": "a"},
        {"argument": "a"},
        {"since": None},
        {"parked": "no"},
    ],
)
def test_a_bad_filter_of_the_client_or_of_rest_is_named(site, filters):
    site.client.submit_task("echo", fair_by="acme")
    (name,) = filters

    with pytest.raises((BadRequest, TypeError), match=name):
        site.client.cancel_tasks(queue="default", **filters)
    for path, body in (("bulk/cancel", {"filter": filters}), ("purge", {"status": "pending", **filters})):
        refused = site.http.post(f"/tasks/{path}", json=body)
        assert refused.status_code == 400 and name in refused.json()["error"]
    assert site.http.post("/tasks/bulk/cancel", json={"task_ids": [], "filter": {}}).status_code == 400
    assert len(site.listed("pending")) == 1


def test_an_operator_counts_by_key_and_is_asked_before_a_cancel(site):
    keys = ["[red]a[/red]"] * 3 + ["acme"] * 2 + [""]
    site.client.submit_tasks(
        [Task("echo", b"[1]", fair_by=key, metadata={"a": "1", "b": key}) for key in keys]
    )

    groups = [{"value": key, "count": keys.count(key)} for key in dict.fromkeys(keys)]
    assert site.admin.document("count", "--by", "key") == {"total": 6, "groups": groups, "unreadable": 0}
    assert "[red]a[/red]" in site.admin.run("count", "--by", "key").out
    assert site.admin.document("count", "--metadata", "b=acme", "--metadata", "a=1")["total"] == 2
    asked = site.admin.run("cancel", "--key", "acme")
    assert (asked.exit_code, site.listed("cancelled")) == (2, set()) and "Cancel 2 tasks?" in asked.errors
    for command in ("list", "search", "count", "cancel --yes", "purge --yes --status pending --older-than 0"):
        assert "6 tasks were left out" in site.admin.run(*command.split(), "--argument", "n=1").errors
    with pytest.raises(BadRequest, match="at least one filter"):
        site.client.cancel_tasks()


def test_a_rate_paces_the_steps(site):
    site.client.submit_tasks([Task("echo", b"") for _ in range(30)])
    began = time.monotonic()

    assert site.admin.document("cancel", "--type", "echo", "--rate", "100/s", "--yes") == {
        "done": 30,
        "skipped": 0,
    }
    assert time.monotonic() - began >= 0.2


def test_every_interface_overrides_one_key_and_only_the_values_that_it_names(site):
    limits = {"concurrency": Concurrency(1, "acme", name="v"), "rate": Rate("9/h", "acme", name="v", burst=9)}
    site.client.submit_task("echo", fair_by="gold", **limits)

    site.admin.document("limits", "set", "--name", "v", "--key", "acme", "--concurrency", "7")
    merged = site.http.put("/limits/limit/v", params={"key": "acme"}, json={"rate": "20/h"}).json()
    site.client.set_limit(queue="default", key="gold", weight=3)

    assert merged == {
        "scope": "limit",
        "name": "v",
        "key": "acme",
        "concurrency": 7,
        "rate": "20/h",
        "burst": None,
    }
    shown = site.admin.run("limits", "list").out
    assert "20/h (burst 9)" in shown and "7 at once" in shown and shown.count("weight 3") == 2
    assert site.http.put("/limits/limit/typo", json={"burst": 2}).json()["unused"]
    assert site.admin.run("limits", "set", "--queue", "default", "--weight", "3").exit_code == 2
    assert site.admin.run("limits", "clear", "--name", "v", "--key", "").exit_code == 2
    assert site.http.put("/limits/type/echo", params={"key": "a"}, json={"concurrency": 1}).status_code == 400
    site.admin.document("limits", "clear", "--name", "v", "--key", "acme")
    site.http.put("/limits/limit/typo", json={"burst": None})
    site.client.clear_limit(queue="default", key="gold")
    assert site.client.limits().overrides == ()
