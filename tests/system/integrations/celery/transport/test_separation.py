"""Two applications that a prefix or a virtual host kept apart do not share a namespace unnoticed."""

import json

import pytest
from celery.exceptions import ImproperlyConfigured

from tests.system.integrations.celery.conftest import SHOP, TIMEOUT_S
from tests.system.integrations.celery.shop import make_app
from tq.integrations.celery.separation import KEY


@pytest.fixture(autouse=True)
def reset_record(site):
    yield
    site.admin.kv.delete(KEY)


def settings(name, value):
    return {name: value} if name == "broker_vhost" else {"broker_transport_options": {name: value}}


def send(site, **settings):
    with make_app(site.url, "separated") as app:
        app.conf.update(settings)
        return site.admin.get_task(app.send_task("add").id)


@pytest.mark.parametrize("name", ["global_keyprefix", "queue_name_prefix", "broker_vhost"])
def test_a_producer_with_a_second_value_is_refused_until_the_record_is_reset(site, name):
    assert send(site, **settings(name, "staging")).queue == "separated"

    with pytest.raises(ImproperlyConfigured, match=f"{name} is 'prod'.*'staging'.*namespaces.*delete {KEY}"):
        send(site, **settings(name, "prod"))

    assert send(site) and send(site, **settings(name, "staging"))
    site.admin.kv.delete(KEY)
    assert send(site, **settings(name, "prod"))


@pytest.mark.parametrize(
    "command",
    [
        ("celery", "-A", SHOP, "worker", "-P", "solo"),
        ("celery", "-A", SHOP, "beat", "--scheduler", "celery.beat:Scheduler"),
        ("tq-worker", f"{SHOP}:app"),
    ],
    ids=["worker", "beat", "tq-worker"],
)
def test_a_program_with_a_second_prefix_does_not_start(site, command):
    task = send(site)
    site.admin.kv.put(KEY, b"staging:", field="global_keyprefix")
    env = {"SHOP_SETTINGS": json.dumps(settings("global_keyprefix", "prod:"))}
    (site.directory / "separated.log").unlink(missing_ok=True)

    with site.start("separated", *command, env=env) as process:
        assert process.wait(TIMEOUT_S) != 0

    log = process.log_path.read_text()
    assert "global_keyprefix is 'prod:'" in log and "Traceback" not in log
    assert site.admin.get_task(task.task_id).status == "pending"
