"""What an application sees under `celery worker` and under `tq-worker`."""

import json
import os
import signal
from contextlib import suppress

import pytest
from billiard.exceptions import TimeLimitExceeded, WorkerLostError
from celery import chord, group
from celery.exceptions import ChordError, NotRegistered, TaskRevokedError

from lab.processes import TCP_ONLY, broker_address
from tests.support.brokers import start_broker
from tests.support.waiting import DEADLINE_S, wait_until
from tests.system.integrations.celery.conftest import KEY, READER_KEY, SHOP
from tests.system.integrations.celery.shop import make_app


@pytest.fixture(scope="module", params=["prefork", "tq-process"])
def shop(site, request):
    with site.shop(request.param, request.param) as shop:
        yield shop


def node_of(shop):
    def find():
        queues = shop.app.control.inspect(timeout=0.2).active_queues() or {}
        return next((node for node, each in queues.items() if shop.queue in str(each)), None)

    return wait_until(find)


def test_a_task_shows_with_its_name_arguments_and_result(shop):
    result = shop.send("add", 2, 3)

    assert result.get(DEADLINE_S) == 5
    task = shop.ended(result)
    assert (task.task_type, task.queue, task.status, task.result) == ("add", shop.queue, "completed", b"5")
    assert json.loads(shop.admin.get_task(result.id, with_payload=True).payload)["body"][0] == [2, 3]


@pytest.mark.parametrize(
    "options", [{"serializer": "msgpack"}, {"compression": "gzip"}, {"task_id": "a-name"}]
)
def test_other_serializers_compression_and_ids_work(shop, options):
    options = {
        name: f"{value}-{shop.queue}" if name == "task_id" else value for name, value in options.items()
    }

    assert shop.send("add", 1, 2, **options).get(DEADLINE_S) == 3


def test_a_failure_is_a_dead_letter_that_can_be_retried(shop, tmp_path):
    path = tmp_path / "late"
    result = shop.send("read", str(path))

    with pytest.raises(FileNotFoundError):
        result.get(DEADLINE_S)
    task = shop.ended(result)
    assert task.status == "dead_letter"
    assert task.error.startswith("FileNotFoundError: [Errno 2]") and "in read" in task.error

    path.write_text("here")
    shop.admin.retry_task(result.id)
    assert shop.ended(result).status == "completed"
    assert shop.app.AsyncResult(result.id).get(DEADLINE_S) == "here"


def test_retry_ignore_and_requeue_are_not_failures(shop):
    results = [shop.send(name) for name in ("retry_twice", "requeue_once", "ignore")]

    assert [result.get(DEADLINE_S) for result in results[:2]] == [2, "again"]
    assert [shop.ended(result).status for result in results] == ["completed"] * 3


def test_canvas(shop):
    add, total, fan_out = (shop.app.tasks[name] for name in ("add", "total", "fan_out"))

    assert (add.s(1, 1) | group(add.s(1), add.s(2)) | total.s()).delay().get(DEADLINE_S) == 7
    assert group(add.s(n, n) for n in range(12)).delay().get(DEADLINE_S) == list(range(0, 24, 2))
    assert chord([fan_out.s(4), add.s(1, 0)], total.s()).delay().get(DEADLINE_S) == 13


def test_retrying_the_failed_member_completes_a_failed_chord(shop, tmp_path):
    path = tmp_path / "late"
    result = chord([shop.app.tasks["read"].s(str(path))], shop.app.tasks["add"].s(["!"])).delay()
    with pytest.raises(ChordError):
        shop.app.AsyncResult(result.id).get(DEADLINE_S)
    member = shop.ended(result.parent.results[0])

    path.write_text("here")
    shop.admin.retry_task(member.task_id)

    shop.ended(member.task_id)
    assert shop.ended(result).status == "completed"
    assert shop.app.AsyncResult(result.id).get(DEADLINE_S) == ["here", "!"]


def test_the_broker_holds_a_task_until_its_eta_or_run_now(shop):
    result = shop.send("add", 1, 1, countdown=3600)
    assert shop.admin.get_task(result.id).status == "scheduled"

    shop.admin.run_now(result.id)

    assert result.get(DEADLINE_S) == 2


def test_protocol_1_keeps_its_countdown(site, shop):
    with make_app(site.url, shop.queue) as app:
        app.conf.task_protocol = 1
        before_s = app.now().timestamp()

        started_s = app.tasks["limited"].apply_async(countdown=0.5).get(DEADLINE_S)

    assert started_s >= before_s + 0.5


def test_revoked_and_expired_tasks_are_cancelled(shop):
    revoked, expired = (
        shop.send("add", 1, 1, countdown=3600),
        shop.send("add", 1, 1, expires=0.001, countdown=0.1),
    )
    revoked.revoke()

    for result in (revoked, expired):
        assert shop.ended(result).status == "cancelled"
        with pytest.raises(TaskRevokedError):
            result.get(DEADLINE_S)


def test_a_running_task_is_listed_and_can_be_terminated(shop, tmp_path):
    node = node_of(shop)
    result = shop.start_blocking("block", tmp_path / "runs")
    inspect = shop.app.control.inspect([node], timeout=DEADLINE_S)
    wait_until(lambda: [each["id"] for each in inspect.active()[node]] == [result.id])

    def terminate():  # a child of tq-worker may not be listening yet
        result.revoke(terminate=True)
        return shop.admin.get_task(result.id).status == "cancelled"

    wait_until(terminate, every=0.2)
    with pytest.raises(TaskRevokedError):
        result.get(DEADLINE_S)


def test_a_running_task_cancelled_through_tq_is_revoked(shop, tmp_path):
    result = shop.start_blocking("block", tmp_path / "runs")

    shop.admin.cancel_task(result.id, force=True)

    with pytest.raises(TaskRevokedError):
        result.get(DEADLINE_S)


def test_a_retry_cancelled_through_tq_is_revoked(shop):
    result = shop.send("retry_later")
    shop.ended(result)
    (retry,) = shop.admin.list_tasks(task_type="retry_later", queue=shop.queue, status="scheduled").tasks

    shop.admin.cancel_task(retry.task_id)

    with pytest.raises(TaskRevokedError):
        result.get(DEADLINE_S)


def test_a_cancel_through_tq_reaches_the_end_of_a_chain(shop):
    add = shop.app.tasks["add"]
    last = (add.s(1, 1).set(countdown=3600) | add.s(1)).delay()

    shop.admin.cancel_task(last.parent.id)

    with pytest.raises(TaskRevokedError, match="cancelled through tq"):
        shop.app.AsyncResult(last.id).get(DEADLINE_S)


def test_time_limits(shop, tmp_path):
    soft = shop.send("catch_soft_limit", str(tmp_path / "soft"), soft_time_limit=0.5)
    hard = shop.send("block", str(tmp_path / "hard"), time_limit=0.5)

    assert soft.get(DEADLINE_S) == "caught"
    with pytest.raises(TimeLimitExceeded):
        hard.get(DEADLINE_S)
    assert shop.ended(hard).status == "dead_letter"


def test_a_rate_limit_spaces_tasks(shop):
    before_s = shop.app.now().timestamp()

    starts_s = group(shop.app.tasks["limited"].s() for _ in range(5)).delay().get(DEADLINE_S)

    assert max(starts_s) - before_s >= 0.3


def test_a_task_that_kills_its_process_fails(shop):
    result = shop.send("crash")

    with pytest.raises(WorkerLostError):
        result.get(DEADLINE_S)
    assert shop.ended(result).status == "dead_letter"


def test_an_unknown_task_fails_as_not_registered(shop):
    result = shop.app.send_task("missing")

    with pytest.raises(NotRegistered):
        result.get(DEADLINE_S)
    assert shop.ended(result).error.startswith("NotRegistered")


def message(body, content_type="application/json"):
    headers = {"task": "add", "id": "malformed"}
    return b'{"body":%b,\n%b' % (
        body,
        json.dumps({"headers": headers, "content_type": content_type})[1:].encode(),
    )


@pytest.mark.parametrize(
    ("payload", "error"),
    [
        (b"\xff not JSON", "not a Celery message"),
        (b'{"a": 1}', "(it has no field 'body'); send Celery tasks with delay()"),
        (message(b"[[1, 2"), "DecodeError"),
        (message(b"[1]"), "ValueError"),
        (message(b"[]", "application/x-python-serialize"), "ContentDisallowed"),
    ],
    ids=["payload", "plain-json", "body", "shape", "content-type"],
)
def test_an_undecodable_message_becomes_a_dead_letter(shop, payload, error):
    task = shop.ended(shop.admin.submit_task("add", payload, queue=shop.queue, max_retries=0))

    assert task.status == "dead_letter" and error in task.error
    assert shop.worker.is_running


def test_a_topic_exchange_routes_by_pattern(shop):
    node_of(shop)
    result = shop.send("add", 1, 2, exchange=f"{shop.queue}.topic", routing_key="order.eu.paid")

    assert shop.ended(result).queue == f"{shop.queue}.orders"


def test_inspection_does_not_reveal_the_key(shop):
    node = node_of(shop)
    inspect = shop.app.control.inspect([node], timeout=DEADLINE_S)

    replies = [inspect.stats(), inspect.conf(), inspect.report()]

    assert all("error" not in reply[node] for reply in replies)
    assert KEY not in str(replies) + shop.worker.log_path.read_text()


def test_events_report_a_task(shop):
    node = node_of(shop)
    seen = []
    with shop.app.connection() as connection:
        receiver = shop.app.events.Receiver(connection, {"task-succeeded": seen.append}, routing_key="task.#")
        with receiver.consumer_context(wakeup=False) as (listening, _, _):

            def has_event():
                shop.app.control.enable_events([node], reply=True)
                shop.send("add", 20, 22).get(DEADLINE_S)
                with suppress(TimeoutError):
                    listening.drain_events(timeout=0.5)
                return seen

            wait_until(has_event)

    assert (seen[0]["type"], seen[0]["result"], seen[0]["hostname"]) == ("task-succeeded", "42", node)


@pytest.mark.parametrize("pool", ["solo", "threads", "gevent", "tq-thread"])
def test_other_pools_run_tasks_and_drain(site, pool, tmp_path):
    with make_app(site.url, pool) as app:
        revoked = app.tasks["add"].delay(1, 1)
        revoked.revoke()  # before its worker exists
    with site.shop(pool, pool) as shop:
        assert shop.send("fan_out", 5).get(DEADLINE_S) == 20
        assert shop.ended(shop.send("read", "missing")).error.startswith("FileNotFoundError")
        assert shop.ended(revoked).status == "cancelled"
        assert node_of(shop)

        running = shop.start_blocking("wait_for_removal", tmp_path / "flag")
        site.admin.drain_worker(site.worker_of(shop.worker).worker_id)
        (tmp_path / "flag").unlink()

        assert shop.worker.wait(DEADLINE_S) == 0
        assert site.admin.get_task(running.id).status == "completed"
        assert site.worker_of(shop.worker) is None


def test_a_thread_settles_a_task_only_once_its_result_is_stored(site, tmp_path):
    with (
        start_broker(tmp_path, *TCP_ONLY) as results,
        site.shop("stalled", "tq-thread", backend=f"tq://{broker_address(results)}?tls=0") as shop,
    ):
        (path := tmp_path / "runs").write_text("first run\n")
        results.send(signal.SIGSTOP)
        try:
            result = shop.send("block", str(path))
            wait_until(lambda: path.read_text().count("\n") == 2)
            shop.ended(shop.send("add", 1, 1, ignore_result=True))

            assert site.admin.get_task(result.id).status == "in_progress"
            assert [item.value for item in site.admin.kv.items(f"celery:started:{result.id}")] == [b""]
        finally:
            results.send(signal.SIGCONT)

        assert shop.ended(result).status == "completed"
        assert result.result == "second run"
        wait_until(lambda: site.admin.kv.items(f"celery:started:{result.id}")[0].value)


def test_a_task_whose_result_is_refused_becomes_a_dead_letter(site):
    with site.shop("refused", "tq-thread", backend=site.url.replace(KEY, READER_KEY)) as shop:
        task = shop.ended(shop.send("add", 1, 1))

    assert task.status == "dead_letter"
    assert task.error.startswith("PermissionDenied") and "could not be stored" in task.error


def test_a_killed_worker_repeats_only_tasks_with_acks_late(site, tmp_path):
    with site.shop("killed", "threads") as shop:
        early = shop.start_blocking("block", tmp_path / "early")
        late = shop.start_blocking("block_late", tmp_path / "late")
        wait_until(lambda: site.admin.kv.count(f"celery:started:{early.id}"))
        os.kill(shop.worker.pid, signal.SIGKILL)

    with site.shop("killed", "solo", name="successor") as shop:
        assert late.get(DEADLINE_S) == "second run"
        with pytest.raises(WorkerLostError):
            early.get(DEADLINE_S)
        assert shop.ended(early).status == "dead_letter"
        assert len((tmp_path / "early").read_text().split()) == 1

        site.admin.retry_task(early.id)
        assert shop.ended(early).result == b"'second run'"


def test_the_stock_worker_takes_broadcasts_new_queues_and_cancels(site, tmp_path):
    with site.shop("stock", "prefork") as shop:
        node = node_of(shop)
        assert shop.send("add", 1, 2, queue="stock.all").get(DEADLINE_S) == 3

        running = shop.start_blocking("block_late", tmp_path / "runs")
        shop.app.control.add_consumer("stock.extra", destination=[node])
        assert shop.send("add", 2, 2, queue="stock.extra").get(DEADLINE_S) == 4
        assert len(site.admin.get_task(running.id).attempts) == 1

        site.admin.cancel_task(running.id, force=True)
        with pytest.raises(TaskRevokedError):
            running.get(DEADLINE_S)

        last = shop.start_blocking("wait_for_removal", tmp_path / "flag")
        with site.start("stock", "celery", "-A", SHOP, "control", "-d", node, "shutdown") as control:
            wait_until(lambda: site.worker_of(shop.worker).capacity == 0, what=control.log_tail)
        (tmp_path / "flag").unlink()
        assert shop.worker.wait(DEADLINE_S) == 0
        assert site.admin.get_task(last.id).status == "completed"
