"""Django with persistent connections, and async tasks of `django.tasks`."""

import asyncio
import threading
from pathlib import Path

from asgiref.sync import sync_to_async
from django.db import connection, transaction
from django_tasks import task
from importer import add_row, import_rows

from tq import current
from tq.integrations.django import app


def execute(statement):
    with connection.cursor() as cursor:
        cursor.execute(statement)
        return cursor.fetchall() if cursor.description else []


@app.task(name="stopped")
@transaction.atomic
def stopped(marker, time_out):
    import_rows(execute, marker, time_out)


@app.task(name="later")
def later():
    return add_row(execute)


@sync_to_async
def note(label):
    execute(f"INSERT INTO items VALUES ('{label} in {threading.current_thread().name}')")


@task
async def waits(marker, time_out, cleanups):
    try:
        await note("began")
        Path(marker).touch()
        if time_out:
            current().extend(0.05)
        await asyncio.Event().wait()
    finally:
        for _ in range(cleanups):
            await asyncio.sleep(0.05)
            await note("cleaned up")


@task
async def imports(marker):
    await sync_to_async(transaction.atomic(import_rows))(execute, marker, True)


@task
async def has_step(marker, time_out):
    async def charge():
        Path(marker).touch()
        if time_out:
            current().extend(0.05)
        while not current().cancelled:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        await asyncio.sleep(600 if time_out else 0.3)
        await note("charged")

    try:
        await current().astep("charge", charge)
        await asyncio.Event().wait()
    finally:
        await note("cleaned up")
