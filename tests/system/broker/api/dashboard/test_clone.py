"""A clone has every option of its original, except those that belong to that one task."""

import pytest

from tests.support.waiting import wait_until
from tq.broker.api.rest.models.requests import NewTask

CLONED = {
    "task_type": "unserved-type",
    "queue": "cloned",
    "payload": "AP8B",
    "priority": 7,
    "timeout_seconds": 12,
    "max_retries": 9,
    "retry": {
        "strategy": "custom",
        "base_seconds": 2,
        "factor": 1.5,
        "cap_seconds": 90,
        "jitter": 0.2,
        "delays_seconds": [1, 2.5],
    },
    "metadata": {"tenant": "acme"},
    "result_ttl": 7200,
    "concurrency": {"limit": 1, "key": "acme", "name": "exports", "ordered": True},
    "rate": {"limit": "7/90s", "key": "eu", "name": "provider", "burst": 3},
    "fair_key": "acme",
    "breaker": {"failures": 5, "cooldown_seconds": 30, "key": "eu", "name": "provider"},
}
SEVERAL = {
    "concurrency_limits": [CLONED["concurrency"], {"limit": 9, "key": "", "name": "", "ordered": False}],
    "rates": [CLONED["rate"], {"limit": "9/m", "key": "", "name": "tokens", "burst": 5, "cost": 2.5}],
}
NOT_CLONED = {
    "schedule_at": "2090-01-01T00:00:00.000Z",
    "expires_at": "2090-01-02T00:00:00.000Z",
    "unique_key": "order-1",
    "debounce": {"period_seconds": 60, "key": "acme", "max_wait_seconds": None},
}
NOT_REPORTED = {"payload_json", "delay_seconds", "unique_ttl"}


def clone(tab, site, task_id, queue):
    tab.open(f"/tasks/{task_id}", "task")
    tab.find("clone").click()
    tab.confirm()
    wait_until(lambda: site.client.list_tasks(queue=queue).total == 2, what="there is no clone")
    return site.call(
        "GET", f"/tasks/{site.client.list_tasks(queue=queue).tasks[0].task_id}?with_payload=true"
    )


def test_the_samples_cover_every_field_of_a_submit():
    samples = {"task_id", "dependencies", *CLONED, *SEVERAL, *NOT_CLONED, *NOT_REPORTED}

    assert samples == set(NewTask.model_fields)


@pytest.mark.parametrize("status", ["blocked", "cancelled"])
def test_a_clone_keeps_the_options(tab, site, status):
    before = site.client.submit_task("unserved-type", queue="before")
    options = CLONED | {"queue": status, "dependencies": [before]}
    task_id = site.call("POST", "/tasks", options)["task_id"]
    if status == "cancelled":
        site.call("DELETE", f"/tasks/{task_id}")

    cloned = clone(tab, site, task_id, status)

    assert cloned["task_id"] != task_id
    assert {name: cloned.get(name) for name in options} == options


def test_a_clone_keeps_several_limits(tab, site):
    task_id = site.call("POST", "/tasks", {"task_type": "unserved-type", "queue": "several", **SEVERAL})[
        "task_id"
    ]

    assert SEVERAL.items() <= clone(tab, site, task_id, "several").items()


def test_a_clone_has_its_own_times_and_is_not_merged_into_the_original(tab, site):
    for name, value in NOT_CLONED.items():
        task_id = site.call("POST", "/tasks", {"task_type": "unserved-type", "queue": name, name: value})[
            "task_id"
        ]
        assert site.call("GET", f"/tasks/{task_id}")[name] == value

        cloned = clone(tab, site, task_id, name)

        assert (cloned.get(name), cloned["status"]) == (None, "pending")


def test_a_clone_of_a_completed_task_keeps_its_flow_control(tab, site):
    task_id = site.client.submit_task("echo", concurrency=3)
    site.wait_for_status("completed", task_id)
    tab.open(f"/tasks/{task_id}", "task")

    tab.find("clone").click()
    tab.confirm()

    wait_until(lambda: site.client.list_tasks(limit=1).tasks[0].task_id != task_id, what="there is no clone")
    cloned = site.call("GET", f"/tasks/{site.client.list_tasks(limit=1).tasks[0].task_id}")
    assert cloned["concurrency"]["limit"] == 3
