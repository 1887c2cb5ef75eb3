"""What a developer does on Windows or macOS. `simulate` runs it, with a real broker at TQ_BROKER_ADDR."""

import asyncio
import importlib
import json
import os
import pkgutil
import subprocess
import sys

import pytest

import tq
from tq import App, AsyncClient, Client, TaskFailed, current, group
from tq.admin.main import main as admin

ADDRESS = os.environ["TQ_BROKER_ADDR"]
PRODUCER_PACKAGES = ("admin", "app", "client", "config", "integrations.outbox", "integrations.sqlalchemy")


def is_stored(task_id):
    with Client(ADDRESS) as client:
        return client.get_task(task_id).status == "pending"


@pytest.mark.parametrize("package", [*PRODUCER_PACKAGES, "telemetry", "testing"])
def test_modules_import(package):
    path = importlib.import_module(f"tq.{package}").__path__
    names = [each.name for each in pkgutil.walk_packages(path, f"tq.{package}.")]
    assert [importlib.import_module(name) for name in names if not name.endswith("__main__")]


def test_clients_and_apps_send():
    app = App(ADDRESS)
    task = app.task(name="sent")(lambda: None)

    async def send():
        async with AsyncClient(ADDRESS) as client:
            task_ids = [await client.submit_task("sent", b""), (await task.asend()).id]
        await app.aclose()
        return task_ids

    with Client(ADDRESS) as client:
        task_ids = [client.submit_task("sent", b""), task.send().id, *asyncio.run(send())]
    app.close()

    assert all(map(is_stored, task_ids))


def test_admin_sends_and_reads(capsys):
    assert admin(["submit", "--type", "sent", "--format", "json"]) == 0
    task_id = json.loads(capsys.readouterr().out)["task_id"]

    for command in (["status", task_id], ["list"], ["stats"], ["workers"], ["cancel", task_id]):
        assert admin(command) == 0
    assert "cancelled" in capsys.readouterr().out


def test_celery_sends():
    from celery import Celery

    with Celery(broker=f"tq://{ADDRESS}", backend=f"tq://{ADDRESS}", set_as_current=False) as app:
        result = app.send_task("celery_sent")

        assert result.state == "PENDING"
        assert is_stored(result.id)


def django_task():
    return None


def test_django_sends():
    import django
    from django.conf import settings

    backend = {"BACKEND": "tq.integrations.django.Backend", "OPTIONS": {"URL": f"tq://{ADDRESS}"}}
    settings.configure(
        INSTALLED_APPS=["tq.integrations.django"],
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
        TASKS={"default": backend},
    )
    django.setup()
    tasks = importlib.import_module("django.tasks")

    assert is_stored(tasks.task(django_task).enqueue().id)


def test_sqlalchemy_sends():
    from sqlalchemy import MetaData, create_engine
    from sqlalchemy.orm import Session

    from tq.integrations.sqlalchemy import Outbox

    app, metadata, engine = App(ADDRESS), MetaData(), create_engine("sqlite://")
    outbox = Outbox(app, metadata)
    metadata.create_all(engine)
    with Session(engine) as session, session.begin():
        handle = outbox.send(session, app.task(name="sent")(lambda: None).prepare())
    app.close()

    assert is_stored(handle.id)


def test_tq_broker(tq_broker):
    with Client(tq_broker.address) as client:
        task_id = client.submit_task("later", b"", delay="1h")
        tq_broker.advance("1h")

        assert client.get_task(task_id).status == "pending"


def test_tq_app_runs_every_kind_of_task(tq_app):
    app = App()

    @app.resource
    def factor():
        yield 2

    @app.batch(size=10)
    def double(numbers):
        return [factor.get() * number for number in numbers]

    @app.task(kind="process", timeout="1m", max_retries=1)
    def flaky():
        current().progress(0.5)
        return 1 / (current().attempt - 1)

    @app.task
    async def durable():
        ctx = current()
        first = await ctx.astep("first", asyncio.sleep, 0, "saved")
        await ctx.aemit(first)
        await ctx.asleep("night", "8h")
        with pytest.raises(TimeoutError):
            await ctx.await_signal("approval", "1d")
        return [first, *await ctx.acall("children", group(flaky.s(), double.s(2), double.s(3)))]

    handle = durable.send()

    assert tq_app.finish(handle) == ["saved", 1.0, 4, 6]
    assert list(handle.stream()) == ["saved"]


def test_tq_app_fires_schedules_and_keeps_logs(tq_app):
    app, runs = App(), []

    @app.every("1h")
    def hourly():
        runs.append(tq.current().scheduled_at)

    @app.task(max_retries=0)
    def failing():
        print("starting", file=sys.stderr)
        subprocess.run(
            [sys.executable, "-Sc", "raise SystemExit('refused')"], capture_output=True, check=True
        )

    tq_app.serve(app)
    handle = failing.send()
    with pytest.raises(TaskFailed, match="CalledProcessError"):
        tq_app.finish(handle)
    tq_app.advance("1h")
    tq_app.drain()

    assert [line.rpartition(" ")[2] for line in handle.info().attempts[0].logs.splitlines()] == [
        "starting",
        "refused",
    ]
    assert len(runs) == 1
