"""A Celery, Django and SQLAlchemy program, whose data a release writes and this tree reads. Runs on both.

It needs a process of its own, because Django's settings are global.
"""

import asyncio
import json
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from uuid import UUID

import tq
from tests.integration.compatibility.remote_worker import remote_worker
from tq.clock import SystemClock
from tq.messages import ForgetMany
from tq.version import VERSION

app = tq.App()
OUTBOX_TASK_ID = "00000000-0000-4000-8000-000000000001"
SQLALCHEMY_TASK_ID = "00000000-0000-4000-8000-000000000002"
SQLALCHEMY_DATABASE = "sqlalchemy.db"
"""Recorded from 0.4.0."""


@app.task(name="receipt", queue="mail", concurrency=2, result_ttl="1h", retry=tq.Retry(base="2s"))
def receipt(order_id: int) -> None: ...


async def run(action, directory, address):
    """Run `write`, `read` or `credit`, and return its result."""
    program = f"from {__name__} import main; main()"
    command = [
        "env",
        f"TQ_BROKER_ADDR={address}",
        sys.executable,
        "-c",
        program,
        action,
        str(directory),
        address,
    ]
    return json.loads(await asyncio.to_thread(subprocess.check_output, command, timeout=120))


def sqlalchemy_outbox(directory):
    from sqlalchemy import MetaData, create_engine

    from tq.integrations.sqlalchemy import Outbox

    metadata = MetaData()
    return Outbox(app, metadata), metadata, create_engine(f"sqlite:///{Path(directory, SQLALCHEMY_DATABASE)}")


def write(celery, directory):
    outbox, metadata, engine = sqlalchemy_outbox(directory)
    metadata.create_all(engine)
    with engine.begin() as connection:
        outbox.send(connection, receipt.options(task_id=SQLALCHEMY_TASK_ID, priority=7).prepare(42))
    celery.send_task("shop.add", (2, 3), task_id="waiting")
    celery.backend.store_result("finished", {"sum": 5}, "SUCCESS")
    receipt.options(task_id=OUTBOX_TASK_ID, priority=7).send_on_commit(42)


def read(celery, directory):
    from django.core.management import call_command

    from tq.integrations.django.outbox.relay import Relay

    call_command("makemigrations", check=True, dry_run=True, verbosity=0)
    Relay().run_batch()
    if Path(directory, SQLALCHEMY_DATABASE).exists():
        outbox, _, engine = sqlalchemy_outbox(directory)
        outbox.relay(engine, burst=True)
    with celery.connection() as connection, connection.SimpleQueue("celery") as queue:
        message = queue.get(timeout=60)
        message.ack()
    return [message.headers["task"], message.decode()[0], celery.AsyncResult("finished").get(timeout=60)]


def credit(celery, _):
    """Run a named task with Django's `once.step`, and forget the task, so that only its row remains."""
    from tq.integrations.django import once

    address = celery.conf.broker_url
    bank = tq.App(address)

    @bank.task(name="top_up", queue="bank")
    def top_up(cents: int) -> str:
        return once.step("credit", lambda cents: f"{cents} credited by {VERSION}", cents)

    worker = remote_worker(address, SystemClock())
    with closing(bank), closing(worker):
        worker.serve(bank)
        handle = top_up.named(7).send(500)
        worker.drain()
        result = handle.result(60)
        bank.client.call(ForgetMany((UUID(handle.id).bytes,)))
    return result


def main():
    import django
    from celery import Celery
    from django.conf import settings
    from django.core.management import call_command

    action, directory, address = sys.argv[1:]
    settings.configure(
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": Path(directory, "outbox.db")}},
        INSTALLED_APPS=[
            "tq.integrations.django",
            "tq.integrations.django.outbox",
            "tq.integrations.django.once",
        ],
        TQ_APP=f"{__name__}:app",
    )
    django.setup()
    call_command("migrate", verbosity=0)
    celery = Celery(broker=f"tq://{address}", backend=f"tq://{address}")
    print(json.dumps({"write": write, "read": read, "credit": credit}[action](celery, directory)))
