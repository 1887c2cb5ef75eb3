"""A Celery, Django and SQLAlchemy program, whose data a release writes and this tree reads. Runs on both.

It needs a process of its own, because Django's settings are global.
"""

import asyncio
import json
import subprocess
import sys
from pathlib import Path

import tq

app = tq.App()
OUTBOX_TASK_ID = "00000000-0000-4000-8000-000000000001"
SQLALCHEMY_TASK_ID = "00000000-0000-4000-8000-000000000002"
SQLALCHEMY_DATABASE = "sqlalchemy.db"
"""Recorded from 0.4.0."""


@app.task(name="receipt", queue="mail", concurrency=2, result_ttl="1h", retry=tq.Retry(base="2s"))
def receipt(order_id: int) -> None: ...


async def run(action, directory, address):
    """Run `write` or `read`, and return its result."""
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


def main():
    import django
    from celery import Celery
    from django.conf import settings
    from django.core.management import call_command

    action, directory, address = sys.argv[1:]
    settings.configure(
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": Path(directory, "outbox.db")}},
        INSTALLED_APPS=["tq.integrations.django", "tq.integrations.django.outbox"],
        TQ_APP=f"{__name__}:app",
    )
    django.setup()
    call_command("migrate", verbosity=0)
    celery = Celery(broker=f"tq://{address}", backend=f"tq://{address}")
    print(json.dumps({"write": write, "read": read}[action](celery, directory)))
