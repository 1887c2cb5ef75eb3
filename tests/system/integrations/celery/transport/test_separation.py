"""Two applications that a prefix or a virtual host kept apart do not share a queue unnoticed."""

import json

import pytest

from tests.support.waiting import wait_until
from tests.system.integrations.celery.conftest import SHOP
from tests.system.integrations.celery.shop import make_app
from tq.integrations.celery.separation import KEY

NAMES = ["global_keyprefix", "queue_name_prefix", "broker_vhost"]


@pytest.fixture(autouse=True)
def reset_record(site):
    yield
    site.admin.kv.delete(KEY)


def settings(name, value):
    return {name: value} if name == "broker_vhost" else {"broker_transport_options": {name: value}}


def send(site, queue, **settings):
    with make_app(site.url, queue) as app:
        app.conf.update(settings)
        return site.admin.get_task(app.send_task("add").id)


def warnings(caplog):
    return [record.getMessage() for record in caplog.records if record.name == "tq.celery"]


@pytest.mark.parametrize("name", NAMES)
def test_applications_with_separate_queues_both_send(site, caplog, name):
    site.admin.kv.put(KEY, b"shop:", field=name, seal=True)  # as 0.3.0 recorded it

    assert send(site, "shop", **settings(name, "shop:")).queue == "shop"
    assert send(site, "billing", **settings(name, "billing:")).queue == "billing"
    assert not warnings(caplog)


@pytest.mark.parametrize("name", NAMES)
def test_a_second_value_on_the_same_queue_sends_with_one_warning(site, caplog, name):
    assert send(site, "shared", **settings(name, "staging")) and send(site, "shared")
    assert not warnings(caplog)

    for _ in range(2):
        assert send(site, "shared", **settings(name, "prod")).queue == "shared"

    (warning,) = warnings(caplog)
    assert f"{name} is 'prod', but the queue 'shared'" in warning
    assert "'staging'" in warning and f"delete {KEY}" in warning


@pytest.mark.parametrize(
    "command",
    [("celery", "-A", SHOP, "worker", "-P", "solo"), ("tq-worker", f"{SHOP}:app")],
    ids=["worker", "tq-worker"],
)
def test_a_worker_with_a_second_prefix_warns_and_runs_tasks(site, command):
    queue = f"separated-{command[0]}"
    task = send(site, queue, **settings("global_keyprefix", "staging:"))
    env = {"SHOP_SETTINGS": json.dumps(settings("global_keyprefix", "prod:"))}

    with site.start(queue, *command, env=env) as process:
        wait_until(lambda: site.admin.get_task(task.task_id).status != "pending")
        wait_until(lambda: f"'prod:', but the queue '{queue}'" in process.log_path.read_text())
