"""Lone sends a second by `asend`, Django's `enqueue` and Celery's `delay`. No worker takes the tasks.

`benchmarks.release` runs this module in older trees too, so it uses only what 0.3.0 has.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from importlib import import_module

from benchmarks.celery_app import make_app
from benchmarks.unbatched import PAYLOAD, WARM_UP, app, serving, unserved


def notify(payload: str) -> None:
    """Django needs a function of a module."""


def send_rates(total: int) -> list[float]:
    with serving(1) as deployment, make_app(url := f"tq://{deployment.addresses}") as celery:
        echo, enqueue = celery.tasks["echo"], _django_enqueue(url)
        return [
            asyncio.run(_async_rate(total)),
            _rate(lambda: enqueue(PAYLOAD), total),
            _rate(lambda: echo.apply_async((PAYLOAD,), ignore_result=True), total),
        ]


def _rate(send: Callable[[], object], total: int) -> float:
    for _ in range(WARM_UP):
        send()
    began = time.perf_counter()
    for _ in range(total):
        send()
    return total / (time.perf_counter() - began)


async def _async_rate(total: int) -> float:
    for _ in range(WARM_UP):
        await unserved.asend(PAYLOAD)
    began = time.perf_counter()
    for _ in range(total):
        await unserved.asend(PAYLOAD)
    took_s = time.perf_counter() - began
    await app.aclose()
    return total / took_s


def _django_enqueue(url: str) -> Callable[[str], object]:
    import django
    from django.conf import settings

    backend = {"BACKEND": "tq.integrations.django.Backend", "QUEUES": ["idle"], "OPTIONS": {"URL": url}}
    settings.configure(INSTALLED_APPS=["tq.integrations.django"], TASKS={"default": backend})
    django.setup()
    tasks = import_module("django.tasks" if django.VERSION >= (6,) else "django_tasks")
    enqueue: Callable[[str], object] = tasks.task(queue_name="idle")(notify).enqueue
    return enqueue
