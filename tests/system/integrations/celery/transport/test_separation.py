"""Two applications that a prefix or a virtual host kept apart do not share a queue."""

import json

import pytest
from kombu import Connection

from tests.system.integrations.celery.conftest import ADMIN_KEY, SHOP
from tests.system.integrations.celery.conftest import KEY as SHOP_KEY
from tests.system.integrations.celery.shop import make_app
from tq import BadRequest
from tq.integrations.celery.endpoint import endpoint_of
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
@pytest.mark.parametrize("values", [("staging", "prod"), ("", "prod"), ("staging", "")], ids="-".join)
def test_a_second_application_cannot_send_to_a_queue_until_its_record_is_reset(site, name, values):
    queue = "-".join(("shared", name, *values))
    first, second = [settings(name, value) if value else {} for value in values]
    send(site, queue, **first)

    for _ in range(2):
        with pytest.raises(BadRequest, match=f"the queue '{queue}' belongs to.*delete {KEY}"):
            send(site, queue, **second)

    assert send(site, queue, **first) and len(site.admin.list_tasks(queue=queue)) == 2
    site.admin.kv.delete(KEY)
    assert send(site, queue, **second).queue == queue


@pytest.mark.parametrize(
    "command",
    [("celery", "-A", SHOP, "worker", "-P", "solo"), ("tq-worker", f"{SHOP}:app")],
    ids=["worker", "tq-worker"],
)
def test_a_worker_with_a_second_prefix_exits_and_runs_no_task(site, command):
    queue = f"separated-{command[0]}"
    task = send(site, queue, **settings("global_keyprefix", "staging:"))
    env = {"SHOP_SETTINGS": json.dumps(settings("global_keyprefix", "prod:"))}

    with site.start(queue, *command, env=env) as process:
        assert process.wait() != 0
        assert f"'prod:', but the queue '{queue}'" in process.log_path.read_text()
    assert site.admin.get_task(task.task_id).status == "pending"


@pytest.fixture(scope="module")
def admin_url(site):
    """A purge needs the admin permission. The URL is its own, because each has one client for good."""
    url = site.url.replace(SHOP_KEY, ADMIN_KEY) + "&"
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TQ_TLS_CA", site.ca_path)
        client = endpoint_of(url).client
    with client:
        yield url


def purge(url, queue, **settings):
    with make_app(url, queue) as app:
        app.conf.update(settings)
        return app.control.purge()


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("values", [("staging", "prod"), ("", "prod"), ("staging", "")], ids="-".join)
def test_neither_application_purges_a_queue_that_they_shared_under_0_10_0(site, admin_url, name, values):
    queue = "-".join((name, *values))
    both = [settings(name, value) if value else {} for value in values]
    tasks = [send(site, queue, **both[0]) for _ in both]
    second = (
        f"{name}='prod'".encode()
        if values[1]
        else b"none of global_keyprefix, queue_name_prefix, broker_vhost"
    )
    site.admin.kv.put(KEY, second, field=f"second-user {queue}", seal=True)

    for each in both:
        with pytest.raises(BadRequest, match=f"not purged.*{name}="):
            purge(admin_url, queue, **each)

    assert [site.admin.get_task(each.task_id).status for each in tasks] == ["pending"] * 2
    site.admin.kv.delete(KEY)
    assert purge(admin_url, queue, **both[0]) == 2


def test_an_application_purges_its_own_queue_but_not_one_that_0_4_0_recorded_for_another(site, admin_url):
    own = settings("global_keyprefix", "prod:")
    send(site, "own", **own)
    assert purge(admin_url, "own", **own) == 1

    site.admin.kv.put(KEY, b"staging:", field="global_keyprefix theirs", seal=True)
    with pytest.raises(BadRequest, match="global_keyprefix='staging:'"):
        purge(admin_url, "theirs", **own)


def test_a_queue_is_deleted_with_its_record_and_only_by_its_one_user(site, admin_url):
    task = send(site, "deleted", **settings("global_keyprefix", "prod:"))

    def delete(prefix):
        with Connection(admin_url, transport_options={"global_keyprefix": prefix}) as connection:
            connection.default_channel.queue_delete("deleted")

    with pytest.raises(BadRequest, match="not purged"):
        delete("staging:")
    assert site.admin.get_task(task.task_id).status == "pending"

    delete("prod:")
    delete("staging:")
