"""Nothing imports this module in a worker except discovery."""

import sys

from django.dispatch import receiver
from django_tasks.signals import task_finished, task_started
from store.models import Order

from tq.integrations.django import app


@app.task(name="billing.invoice")
def invoice():
    return "invoiced"


@receiver([task_started, task_finished])
def record_signal(task_result, **_):
    if task_result.task.name == "fail":
        Order.objects.create(note=f"{task_result.id} {task_result.status} {sys.exception()!r:.20}")
