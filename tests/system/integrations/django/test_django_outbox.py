"""The transactional outbox and its relay."""

import json
import signal
import sys
import threading
import uuid
from contextlib import closing
from io import StringIO

import pytest
from django.core.exceptions import ImproperlyConfigured
from django.core.management import CommandError, call_command
from django.db import connections, transaction
from django.test import override_settings
from django.utils import timezone

from lab.ports import ReservedPort
from lab.processes import TCP_ONLY, broker_address
from tests.support.bound_keys import broker_with_bound_keys
from tests.support.brokers import start_broker
from tests.support.waiting import wait_until
from tq import App, BadRequest, Retry, Task, TaskNotFound
from tq.integrations.outbox import namespaces
from tq.integrations.outbox import relay as shared_relay
from tq.model import ids

other_app = None
"""Set by the `relay_to` fixture, for TQ_APP to name."""


@pytest.fixture
def rows(store):
    from tq.integrations.django.outbox import storage

    yield storage.rows
    storage.rows().delete()


@pytest.fixture
def relay_module(store):
    from tq.integrations.django.outbox import relay

    return relay


@pytest.fixture
def relay_to(store, monkeypatch):
    """Make the project's App one with another broker, and return a task function of it."""

    def connect(address, api_key=None):
        app = App(address, api_key=api_key)
        monkeypatch.setattr(sys.modules[__name__], "other_app", app)
        return app.task(name="noop")(lambda: None)

    with override_settings(TQ_APP=f"{__name__}:other_app"):
        yield connect
    other_app.close()


def relay_all():
    output = StringIO()
    call_command("tq_relay", "--burst", stdout=output)
    return output.getvalue().strip()


def test_the_migration_matches_the_model(store):
    output = StringIO()
    call_command("makemigrations", "tq_outbox", "--check", "--dry-run", stdout=output)

    assert "No changes" in output.getvalue()


def test_committed_tasks_wait_in_the_outbox_until_a_relay_runs(servers, store, worker, rows):
    with transaction.atomic():
        order = store.Order.objects.create(note="new")
        handle, result = (
            store.read.send_on_commit(order.pk),
            store.read_django.using(priority=3).enqueue(order.pk),
        )
        with transaction.atomic():
            store.read.send_on_commit(order.pk)
            transaction.set_rollback(True)
    waiting = store.read_django.get_result(result.id)
    assert (waiting.status, waiting.args, waiting.task.priority) == ("READY", [order.pk], 3)
    with pytest.raises(TaskNotFound):
        handle.info()

    assert relay_all() == "Tasks submitted: 2"

    servers.finished(result.id)
    result.refresh()
    assert (handle.result(90), result.return_value, rows().count()) == ("new", "new", 0)


def test_a_task_follows_a_manual_transaction(store, rows):
    transaction.set_autocommit(False)
    try:
        store.echo.enqueue()
        transaction.rollback()
        kept = store.echo.enqueue()
        transaction.commit()
    finally:
        transaction.set_autocommit(True)

    assert [str(row.task_id) for row in rows()] == [kept.id]


def test_a_manual_transaction_is_refused_without_the_outbox(store, without_outbox):
    transaction.set_autocommit(False)
    try:
        with pytest.raises(transaction.TransactionManagementError, match="INSTALLED_APPS"):
            store.echo.enqueue()
    finally:
        transaction.set_autocommit(True)


def test_a_task_sees_the_options_that_it_was_enqueued_with(servers, store, worker, rows):
    run_after = timezone.now()
    task = store.describe.using(run_after=run_after, priority=-7, queue_name="mail", backend="retried")
    result = task.enqueue()
    relay_all()

    servers.finished(result.id)
    result.refresh()
    assert result.return_value == [run_after.timestamp(), -7, "mail", "retried"]


def test_a_crash_right_after_the_commit_loses_nothing(servers, store, worker, rows):
    script = """
import os, signal
from django.db import transaction
from store.tasks import Order, count_run
with transaction.atomic():
    transaction.on_commit(lambda: os.kill(os.getpid(), signal.SIGKILL))
    count_run.send_on_commit(Order.objects.create(note="crashed").pk)
"""
    with servers.manage("shell", "--command", script) as web:
        assert web.wait() == -signal.SIGKILL, web.log_tail()

    assert relay_all() == "Tasks submitted: 1"
    wait_until(lambda: store.Order.objects.get(note="crashed").runs == 1)


def test_the_outbox_works_on_sqlite_which_has_no_row_locks(servers, tmp_path):
    queue = uuid.uuid4().hex
    script = f"""
from django.core.management import call_command
from store.tasks import read
call_command("migrate")
read.options(queue={queue!r}).send_on_commit(1)
call_command("tq_relay", "--burst")
"""
    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": str(tmp_path / "db")}
    with servers.manage(
        "shell", "--command", script, env={"STORE_DATABASE_OPTIONS": json.dumps(database)}
    ) as web:
        assert web.wait() == 0, web.log_tail()

    assert len(servers.client.list_tasks(queue=queue).tasks) == 1


def test_a_relay_that_dies_before_deleting_its_rows_causes_no_second_run(store, worker, rows, relay_module):
    order = store.Order.objects.create()
    handle = store.count_run.send_on_commit(order.pk)
    with transaction.atomic():
        relay_module.Relay().run_batch()
        transaction.set_rollback(True)
    handle.result(90)

    assert relay_all() == "Tasks submitted: 1"

    order.refresh_from_db()
    assert (handle.status(), order.runs) == ("completed", 1)


def test_a_row_keeps_every_option(store):
    from tq.integrations.outbox.rows import decode, encode

    task = Task(
        "type",
        b"\x00\xff",
        7,
        queue="mail",
        delay=5,
        timeout=6,
        max_retries=8,
        retry=Retry(delays=[1, 2]),
        dependencies=[uuid.UUID(int=1)],
        expires_at=timezone.now(),
        unique_key="key",
        unique_ttl=9,
        metadata={"a": "b"},
    )
    spec = task.spec_with(ids.new_id())

    assert repr(decode(encode(spec))) == repr(spec)


def test_a_task_that_no_broker_would_accept_is_refused_in_the_transaction(store, rows):
    with pytest.raises(BadRequest, match="queue"):
        store.read.options(queue="two\nlines").send_on_commit(1)

    assert rows().count() == 0


def test_rejected_rows_do_not_block_the_others_and_are_retried(servers, store, rows):
    idle, missing_id = store.read.options(queue="unserved"), uuid.uuid4()
    handles = [idle.send_on_commit(1) for _ in range(3)]
    dependent = idle.options(dependencies=[missing_id]).send_on_commit(1)
    rows().filter(task_id=idle.send_on_commit(1).id).update(spec=b"damaged")
    rows().filter(task_id=store.echo.enqueue().id).update(backend="removed")
    handles += [idle.send_on_commit(1) for _ in range(3)]

    with pytest.raises(CommandError, match="still in the outbox: 3"):
        relay_all()

    assert {handle.status() for handle in handles} == {"pending"}
    reasons = ["a dependency must exist", "cannot decode", "TASKS['removed']"]
    assert all(reason in row.error for reason, row in zip(reasons, rows().order_by("id"), strict=True))
    idle.options(task_id=missing_id).send(1)
    rows().update(retry_at=timezone.now())
    with pytest.raises(CommandError, match="still in the outbox: 2"):
        relay_all()
    assert dependent.status() == "blocked"


def test_a_full_queue_does_not_block_other_queues(tmp_path, rows, relay_to, relay_module, monkeypatch):
    monkeypatch.setattr(relay_module, "BATCH_ROWS_MAX", 4)
    (tmp_path / "tq.yaml").write_text("broker: {max_queue_depth: 2}")
    with start_broker(tmp_path, *TCP_ONLY, "--config", str(tmp_path / "tq.yaml")) as broker:
        noop = relay_to(broker_address(broker))
        for _ in range(10):
            noop.options(queue="full").send_on_commit()
        other = noop.options(queue="other").send_on_commit()

        with pytest.raises(CommandError, match="still in the outbox: 8"):
            relay_all()

        assert other.status() == "pending"
        assert set(rows().values_list("queue", "rejections")) == {("full", 0)}


def test_rows_outlast_a_broker_outage(tmp_path, rows, relay_to, monkeypatch):
    with closing(ReservedPort()) as port:
        noop = relay_to(f"127.0.0.1:{port.number}")
        handle = noop.send_on_commit()
        with monkeypatch.context() as patch, pytest.raises(CommandError, match="still in the outbox: 1"):
            patch.setattr(shared_relay, "FIRST_TIMEOUT_S", 0.01)
            patch.setattr(shared_relay, "SECOND_TIMEOUT_S", 0.01)
            relay_all()

        with start_broker(tmp_path, *TCP_ONLY, port=port.number) as broker:
            broker_address(broker)
            assert relay_all() == "Tasks submitted: 1"
            assert handle.status() == "pending"


def test_a_batch_is_limited_by_size(store, rows, relay_module, monkeypatch):
    monkeypatch.setattr(shared_relay, "BATCH_BYTES_MAX", 1000)
    for size in (2000, 300, 300, 300):
        store.read.options(queue="unserved").send_on_commit("x" * size)
    relay, totals = relay_module.Relay(), []

    while relay.run_batch():
        totals.append(relay.submitted)

    assert totals == [1, 3, 4]


def test_a_relay_skips_the_rows_that_another_holds(store, rows, relay_module):
    held, free = (store.read.options(queue="unserved").send_on_commit(1) for _ in range(2))

    def relay_once():
        relay_module.Relay().run_batch()
        connections.close_all()

    with transaction.atomic():
        rows().select_for_update().get(task_id=held.id)
        thread = threading.Thread(target=relay_once)
        thread.start()
        thread.join(90)

    assert free.status() == "pending"
    assert [str(row.task_id) for row in rows()] == [held.id]


def test_two_relays_survive_a_database_restart_and_submit_each_task_once(servers, store, rows):
    queue = uuid.uuid4().hex

    def send_batch():
        with transaction.atomic():
            return [store.read.options(queue=queue).send_on_commit(n).id for n in range(50)]

    with servers.manage("tq_relay") as first, servers.manage("tq_relay", "--interval", "10ms") as second:
        sent = send_batch()
        wait_until(lambda: connected_relays() == 2)
        sent += send_batch()
        servers.restart_postgres()
        sent += send_batch()
        wait_until(lambda: connected_relays() == 2 and not rows().exists(), every=0.02)

        assert (first.stop(), second.stop()) == (0, 0)
    stored = servers.client.list_tasks(queue=queue, limit=1000).tasks
    assert sorted(task.task_id for task in stored) == sorted(sent)


def connected_relays():
    with connections["default"].cursor() as cursor:
        cursor.execute(
            "SELECT count(*) FROM pg_stat_activity WHERE state = 'idle' AND query = 'COMMIT'"
            " AND pid != pg_backend_pid()"
        )
        return cursor.fetchone()[0]


@pytest.mark.parametrize(
    ("path", "key", "backend"),
    [("/prod", "*", "/ns/prod"), ("", "prod", "/ns/prod"), ("", "*", "/ns/default")],
)
def test_a_relay_leaves_the_rows_of_another_namespace(
    rows, relay_to, monkeypatch, caplog, path, key, backend
):
    monkeypatch.setattr(namespaces, "ASK_TIMEOUT_S", 90)
    with broker_with_bound_keys() as address:
        foreign = relay_to(address + path, key).send_on_commit()
        writer = other_app
        own = relay_to(f"{address}/stg", "stg").send_on_commit()

        with pytest.raises(CommandError, match="still in the outbox: 1"):
            relay_all()

        assert own.status() == "pending"
        assert f"serves the namespace 'stg' and leaves noop {foreign.id}" in caplog.text
        assert list(rows().values_list("backend", "rejections")) == [(backend, 0)]
        other_app.close()
        monkeypatch.setattr(sys.modules[__name__], "other_app", writer)
        assert (relay_all(), foreign.status()) == ("Tasks submitted: 1", "pending")


def test_a_row_from_0_2_0_goes_where_the_relays_key_leads(rows, relay_to, caplog):
    with broker_with_bound_keys() as address:
        handle = relay_to(address, "legacy").send_on_commit()
        rows().update(backend="")

        assert (relay_all(), handle.status()) == ("Tasks submitted: 1", "pending")
        assert "rows that name no namespace go to 'legacy'" in caplog.text


def test_a_task_for_another_broker_than_the_relays_is_refused(store, rows):
    with closing(ReservedPort()) as port:
        noop = App(f"127.0.0.1:{port.number}").task(name="noop")(lambda: None)

        with pytest.raises(ImproperlyConfigured, match="set TQ_APP"):
            noop.send_on_commit()


@pytest.mark.parametrize("path", ["missing:app", "store.tasks:Order"])
def test_the_relay_reports_a_wrong_tq_app_at_once(store, path):
    with override_settings(TQ_APP=path), pytest.raises(ImproperlyConfigured, match="TQ_APP"):
        relay_all()


@pytest.mark.parametrize("interval", ["0", "2h", "often"])
def test_an_invalid_interval_is_refused(store, interval):
    with pytest.raises(CommandError, match="--interval"):
        call_command("tq_relay", "--interval", interval)


def test_an_execute_wrapper_may_query_at_repeatable_read(store, rows):
    def query_first(execute, sql, params, many, context):
        context["cursor"].cursor.execute("SELECT 1")
        return execute(sql, params, many, context)

    connection = connections["default"]
    store.read.options(queue="unserved").send_on_commit(1)
    with connection.cursor() as cursor:
        cursor.execute("SET default_transaction_isolation = 'repeatable read'")
    with closing(connection), connection.execute_wrapper(query_first):
        assert relay_all() == "Tasks submitted: 1"


def test_the_relay_reports_an_outbox_in_a_tenants_schema(store, rows, caplog):
    with connections["default"].cursor() as cursor:
        cursor.execute("CREATE SCHEMA tenant CREATE TABLE tq_outbox_outboxtask ()")
        relay_all()
        cursor.execute("DROP SCHEMA tenant CASCADE")

    assert "in the schema 'tenant'; with a schema per tenant" in caplog.text


def test_a_commit_succeeds_if_its_rows_cannot_be_renumbered(store, rows, caplog):
    def fail_updates(execute, sql, params, many, context):
        return execute(sql.replace("SET id", "SET missing"), params, many, context)

    with connections["default"].execute_wrapper(fail_updates), transaction.atomic():
        store.read.options(debounce="1s").send_on_commit(1)

    assert rows().count() == 1
    assert "keep the order of their sends" in caplog.text
