"""Native and django.tasks tasks, served by one App."""

import asyncio
import logging
import threading
from collections import Counter
from contextlib import nullcontext

from asgiref.sync import sync_to_async
from django.db import connection, transaction
from django.db.models import F
from django_tasks import task

from store.models import Order
from tq import RetryLater, current
from tq.integrations.django import app


@app.task(max_retries=0)
def read(order_id):
    return Order.objects.get(pk=order_id).note


@app.task(max_retries=0)
async def read_async(order_id):
    return (await Order.objects.aget(pk=order_id)).note


@app.task(max_retries=0, kind="process")
def read_in_process(order_id):
    return Order.objects.get(pk=order_id).note


@app.task(max_retries=0, kind="process")
async def read_async_in_process(order_id):
    return (await Order.objects.aget(pk=order_id)).note


@app.task(max_retries=0)
def count_run(order_id):
    Order.objects.filter(pk=order_id).update(runs=F("runs") + 1)


@app.task(max_retries=0)
def close_connection():
    connection.ensure_connection()
    connection.connection.close()


@app.task(max_retries=0)
def leave_transaction_open(order_id):
    transaction.atomic().__enter__()
    Order.objects.filter(pk=order_id).update(note="uncommitted")


_cursor_is_open = asyncio.Event()
_neighbour_is_done = asyncio.Event()


@app.task(max_retries=0)
async def iterate(order_ids):
    seen = []
    async for order in Order.objects.filter(pk__in=order_ids).order_by("pk").aiterator(chunk_size=1):
        seen.append(order.pk)
        _cursor_is_open.set()
        await _neighbour_is_done.wait()
    return seen


@app.task(max_retries=0)
async def query_beside_cursor():
    await _cursor_is_open.wait()
    await Order.objects.acount()


@app.task(max_retries=0)
async def resume_cursor():
    _neighbour_is_done.set()


@task
def read_django(order_id):
    return Order.objects.get(pk=order_id).note


@task
async def read_django_async(order_id):
    return (await Order.objects.aget(pk=order_id)).note


@task
def echo(*args, **kwargs):
    return [args, kwargs]


@task
def fail(kind):
    error = {
        "plain": KeyError("sku"),
        "exit": SystemExit("closing"),
        "nested": ValueError(ValueError("inner")),
        "paragraphs": ValueError("first\n\nsecond"),
        "group": ExceptionGroup("two", [OSError(), KeyError()]),
        "long": ValueError("x" * 50_000),
    }.get(kind, OSError("disk"))
    if kind == "noted":
        error.add_note("while saving")
    if kind == "chained":
        raise error from KeyError("never raised")
    raise error


@task
def nap(order_id):
    current().step("count", Order.objects.filter(pk=order_id).update, runs=F("runs") + 1)
    current().sleep("nap", "50ms")
    return Order.objects.get(pk=order_id).runs


@task
async def hang_in_orm_thread():
    logging.getLogger("store").warning("about to wait")
    await sync_to_async(wait_for_cancel)(current())


def wait_for_cancel(context):
    context.progress(0.5)
    while not context.cancelled:
        threading.Event().wait(0.01)


@task
def return_a_set():
    return {1}


@task
def return_binary():
    return b"\xff"


@task
def outlast_timeout():
    while True:
        current().check_cancelled()
        threading.Event().wait(0.01)


@task(takes_context=True)
def succeed_on_retry(context):
    if context.attempt == 1:
        raise RetryLater(after=0)
    result = context.task_result
    return [
        result.id,
        result.status,
        result.worker_ids,
        [each.exception_class_path for each in result.errors],
    ]


@task(takes_context=True)
def describe(context):
    own = context.task_result.task
    return [own.run_after.timestamp(), own.priority, own.queue_name, own.backend]


_runs = Counter()


def _after_wait(ctx):
    return {"runs": _runs[ctx.task_id], "is_connected": connection.connection is not None}


@app.task(max_retries=0)
def wait_after_query(how):
    """Wait with a long history, and then once more after a query."""
    ctx = current()
    _runs[ctx.task_id] += 1
    for _ in range(32):
        ctx.step("fill", int)
    ctx.sleep("cold", 0.05)
    with transaction.atomic() if how == "atomic" else nullcontext():
        rows = Order.objects.iterator(chunk_size=1)
        next(rows) if how == "iterator" else Order.objects.count()
        connection.close_at = 0  # as with CONN_MAX_AGE=0
        ctx.sleep("warm", 0.05)
        return _after_wait(ctx)


@app.task(max_retries=0)
async def await_after_query():
    ctx = current()
    _runs[ctx.task_id] += 1
    for _ in range(32):
        await ctx.astep("fill", int)
    await ctx.asleep("cold", 0.05)
    await Order.objects.acount()
    await ctx.asleep("warm", 0.05)
    return await sync_to_async(_after_wait)(ctx)
