"""Set-up, discovery and database connections in a worker."""

import json
import sys
import textwrap
import uuid

import psutil
import pytest

from lab.ports import ReservedPort
from lab.processes import program
from tests.support.waiting import wait_until
from tests.support.worker_processes import AS_SUBREAPER, readiness
from tests.system.integrations.django.conftest import PROJECT
from tq import Client
from tq.messages import ListTasks

pytestmark = pytest.mark.usefixtures("without_outbox")

PERSISTENT = {"CONN_MAX_AGE": None}
POOLED = {"OPTIONS": {"pool": {"min_size": 1, "max_size": 1}}, "CONN_HEALTH_CHECKS": True}


def start_worker(servers, queue, database, *flags):
    env = {"STORE_DATABASE_OPTIONS": json.dumps(database)}
    return servers.manage("tq_worker", "--queues", queue, *flags, env=env)


def other_connections():
    from django.db import connection

    with connection.cursor() as cursor:
        cursor.execute("SELECT count(*) - 1 FROM pg_stat_activity WHERE backend_type = 'client backend'")
        return cursor.fetchone()[0]


def test_the_tasks_module_of_every_installed_app_is_served(store, worker):
    assert store.app.handle(store.app.client.submit_task("billing.invoice")).result(90) == "invoiced"


def test_a_worker_that_inherits_orphans_runs_under_an_init_process_and_becomes_ready(servers, store):
    manage = (sys.executable, str(PROJECT / "manage.py"), "tq_worker", "--queues", "first-process")
    flags = ("--worker-id", "first-process", "--metrics-host", "127.0.0.1", "--metrics-port", "0")
    with servers.start(sys.executable, "-c", AS_SUBREAPER, *manage, *flags) as main:
        wait_until(lambda: readiness(main) == "ready", what=main.log_tail, every=0.1)
        (registered,) = (each for each in servers.client.workers() if each.worker_id == "first-process")
        assert psutil.Process(registered.pid).ppid() == main.pid
        assert main.stop() == 0


def test_arguments_are_listed_by_parameter_name(servers, store, worker):
    order = store.Order.objects.create(note="here")
    servers.client.wait_for_result(store.read_django.enqueue(order.pk).id, 90)

    page = servers.client.call(ListTasks(task_type=store.read_django.module_path, with_arguments=True))
    assert page.tasks[0].arguments == f"order_id={order.pk}"


def test_every_executor_survives_a_database_restart(servers, store, worker):
    order = store.Order.objects.create(note="here")
    readers = [store.read, store.read_async, store.read_in_process, store.read_async_in_process]
    queues = {"default": None, "persistent": PERSISTENT, "pooled": POOLED}

    def read_everywhere():
        handles = [each.options(queue=queue).send(order.pk) for queue in queues for each in readers * 2]
        django_ids = [each.enqueue(order.pk).id for each in (store.read_django, store.read_django_async)]
        results = [json.loads(result) for result in servers.client.wait_for_results(django_ids, 90)]
        return {*results, *(handle.result(90) for handle in handles)}

    with (
        start_worker(servers, "persistent", PERSISTENT, "--concurrency", "1"),
        start_worker(servers, "pooled", POOLED, "--concurrency", "2"),
    ):
        assert read_everywhere() == {"here"}
        servers.restart_postgres()
        assert read_everywhere() == {"here"}


def test_an_idle_worker_holds_no_connection(store, worker):
    order = store.Order.objects.create(note="here")
    for reader in (store.read, store.read_async, store.read_in_process, store.read_async_in_process):
        assert reader.send(order.pk).result(90) == "here"

    wait_until(lambda: other_connections() == 0)


def test_a_task_that_breaks_its_connection_does_not_harm_the_next(servers, store):
    order, queue = store.Order.objects.create(note="committed"), uuid.uuid4().hex

    with start_worker(servers, queue, PERSISTENT, "--concurrency", "1"):
        store.close_connection.options(queue=queue).send().result(90)
        assert store.read.options(queue=queue).send(order.pk).result(90) == "committed"
        store.leave_transaction_open.options(queue=queue).send(order.pk).result(90)
        assert store.read.options(queue=queue).send(order.pk).result(90) == "committed"


def test_the_end_of_an_async_task_leaves_the_cursor_of_another_open(store, worker):
    order_ids = [store.Order.objects.create().pk for _ in range(3)]

    iterating = store.iterate.send(order_ids)
    store.query_beside_cursor.send().result(90)
    store.resume_cursor.send()

    assert iterating.result(90) == order_ids


def test_the_command_takes_automatic_concurrency(servers, store):
    queue = uuid.uuid4().hex
    with start_worker(servers, queue, PERSISTENT, "--concurrency", "auto", "--max-concurrency", "2"):
        assert store.app.handle(servers.client.submit_task("billing.invoice", queue=queue)).result(90)
        assert [each.capacity for each in servers.client.workers() if queue in each.queues] == [2]


def test_a_django_task_has_a_stack_logs_and_a_release(servers, store, worker):
    client, task_id = servers.client, store.hang_in_orm_thread.enqueue().id
    wait_until(lambda: client.get_task(task_id).progress)
    stack = client.get_stack(task_id)
    assert stack.split("\n")[1].endswith("in hang_in_orm_thread") and "in wait_for_cancel" in stack, stack

    client.cancel_task(task_id, force=True)
    wait_until(lambda: "in wait_for_cancel" in client.get_task(task_id).attempts[0].error)
    attempt = client.get_task(task_id).attempts[0]
    assert "WARNING store: about to wait" in attempt.logs and attempt.release == "v41"


def test_the_command_exits_with_the_code_of_tq_worker(servers, store):
    with servers.manage("tq_worker", "--settings", "store.settings", "--concurrency", "0") as process:
        assert process.wait() == 2
        assert "concurrency" in process.log_tail()


@pytest.fixture
def two_addresses():
    with ReservedPort() as first, ReservedPort() as second:
        yield first.address, second.address


def test_dev_starts_its_broker_with_the_address_and_namespace_in_tasks(
    servers, store, two_addresses, tmp_path
):
    address, elsewhere = two_addresses
    # If the URL were ignored, this file would keep the broker off the default port.
    (tmp_path / "tq.yaml").write_text(json.dumps({"worker": {"broker_addrs": [elsewhere]}}))
    env = {"STORE_BROKER": f"{address}/store", "TQ_REST_PORT": "0"}

    with servers.manage("tq_worker", "--dev", "--config", str(tmp_path / "tq.yaml"), env=env) as process:
        wait_until(lambda: "broker at" in process.log_path.read_text(), what=process.log_tail)
        assert f"broker at {address}," in process.log_path.read_text()
        wait_until(lambda: "registered with" in process.log_path.read_text(), what=process.log_tail)
        with Client(f"{address}/store") as client:
            task_id = client.submit_task("billing.invoice")
            assert client.wait_for_tasks([task_id], 90)[0].succeeded


def run_plain_worker(servers, tmp_path, source, settings, task_type):
    """Serve `plain:app` with tq-worker until one task has finished. Return the task and the log."""
    (tmp_path / "plain.py").write_text(textwrap.dedent(source))
    queue = uuid.uuid4().hex
    task_id = servers.client.submit_task(task_type, queue=queue, max_retries=0)
    command = [program("tq-worker"), "plain:app", "--broker-addr", servers.address, "--queues", queue]
    env = {"PYTHONPATH": f"{tmp_path}:{PROJECT}", "DJANGO_SETTINGS_MODULE": settings}
    with servers.start(*command, "--burst", env=env) as process:
        assert process.wait() == 0, process.log_tail()
    return servers.client.get_task(task_id), process.log_path.read_text()


@pytest.mark.parametrize("is_lazy", [False, True])
def test_plain_tq_worker_sets_django_up_for_a_module_that_imports_models(servers, store, tmp_path, is_lazy):
    model = "from store.models import Order"
    source = f"""
        import sys
        from tq import App
        app = App()
        {"" if is_lazy else model}

        @app.task
        def count():
            {model}
            assert "billing.tasks" in sys.modules
            return Order.objects.count()
    """

    task, _ = run_plain_worker(servers, tmp_path, source, "store.settings", "plain.count")

    assert task.succeeded, task.error


def test_a_module_that_sets_django_up_itself_runs_first_and_chooses_its_tasks(servers, store, tmp_path):
    (tmp_path / "own_settings.py").write_text(
        "import os\nfrom store.settings import *\n"
        "SECRET_KEY = os.environ['LOADED_BY_THE_MODULE']\nINSTALLED_APPS = ['store', 'billing']\n"
    )
    source = """
        import os, sys, django
        os.environ["LOADED_BY_THE_MODULE"] = "yes"
        django.setup()
        from tq import App
        app = App()

        @app.task
        def check():
            assert "billing.tasks" not in sys.modules
            assert [each.__name__ for each in app._sync_middleware] == ["clean_connections"]
    """

    task, _ = run_plain_worker(servers, tmp_path, source, "own_settings", "plain.check")

    assert task.succeeded, task.error


@pytest.mark.parametrize("settings", ["", "missing.settings"])
def test_an_app_without_django_runs_whatever_the_environment_says(servers, tmp_path, settings):
    source = f"""
        import sys
        from tq import App
        app = App()

        @app.task
        def check():
            assert {bool(settings)} or "django" not in sys.modules
    """

    task, log = run_plain_worker(servers, tmp_path, source, settings, "plain.check")

    assert task.succeeded, task.error
    assert ("Django was not set up" in log) == bool(settings)
