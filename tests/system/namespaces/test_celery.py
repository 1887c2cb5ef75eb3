"""Two Celery applications with equal task and queue names, each with a key of the `celery` role."""

from contextlib import ExitStack

import pytest
from celery import chord

from tests.support.waiting import DEADLINE_S, wait_until
from tests.system.integrations.celery.conftest import SHOP
from tests.system.integrations.celery.shop import make_app
from tq import NamespaceNotFound

CELERY_WORKER = ("celery", "-A", SHOP, "worker", "-P", "solo", "-n", "same@name")


def test_results_chords_revoke_and_shutdown_stay_separate(cluster):
    def start(namespace, backend_path, *command):
        url, backend = (
            cluster.url(path, cluster.keys["celery", namespace]) for path in (namespace, backend_path)
        )
        worker = cluster.start(
            f"celery-{namespace}", *command, SHOP_URL=url, SHOP_BACKEND=backend, SHOP_QUEUE="celery"
        )
        return stack.enter_context(worker), stack.enter_context(make_app(url, backend=backend))

    def answering(app):
        return wait_until(lambda: app.control.ping(timeout=1), what=shop_worker.log_tail)

    with ExitStack() as stack:
        shop_worker, shop = start("shop", "shop", *CELERY_WORKER)
        other_worker, other = start("2", "3", "tq-worker", f"{SHOP}:app", "--kind", "thread")
        assert len(answering(shop)) == len(answering(other)) == 1

        for app, number in ((shop, 1), (other, 100)):
            add = app.tasks["add"]
            assert add.apply_async((number, 1), task_id="same").get(DEADLINE_S) == number + 1
            header = [add.s(number, n).set(task_id=f"member-{n}") for n in range(3)]
            assert chord(header, app.tasks["total"].s(), app=app)().get(DEADLINE_S) == 3 * number + 3
        assert shop.AsyncResult("same").result == 2

        wait_until(lambda: shop.control.revoke("revoked", reply=True))
        assert other.tasks["add"].apply_async((1, 1), task_id="revoked").get(DEADLINE_S) == 2
        revoked = shop.tasks["add"].apply_async((1, 1), task_id="revoked")
        wait_until(lambda: revoked.state == "REVOKED", every=0.05)

        shop.control.shutdown()
        shop_worker.wait(DEADLINE_S)
        assert other.tasks["add"].delay(2, 2).get(DEADLINE_S) == 4 and other_worker.is_running
    assert "permission" not in (shop_worker.log_path.read_text() + other_worker.log_path.read_text()).lower()


def test_an_unknown_database_number_is_a_final_error(cluster):
    url = cluster.url("7", cluster.root_key)
    with make_app(url) as app, pytest.raises(NamespaceNotFound, match="'7'"):
        app.tasks["add"].delay(1, 1)
    for command in (CELERY_WORKER, ("tq-worker", f"{SHOP}:app", "--kind", "thread")):
        with cluster.start(f"unknown-{command[0]}", *command, SHOP_URL=url, SHOP_QUEUE="celery") as worker:
            assert worker.wait(DEADLINE_S) != 0
        assert "'7'" in worker.log_path.read_text()


def test_celerys_worker_exits_when_its_namespace_is_deleted(cluster):
    cluster.admin("namespaces", "create", "8")
    env = {"SHOP_URL": cluster.url("8", cluster.root_key), "SHOP_QUEUE": "celery"}
    with cluster.start("deleted", *CELERY_WORKER, **env) as worker, cluster.client("8") as client:
        wait_until(client.workers, what=worker.log_tail, every=0.05)
        cluster.admin("namespaces", "delete", "8", "--yes")
        assert worker.wait(DEADLINE_S) != 0
    assert "NamespaceNotFound" in worker.log_path.read_text()
