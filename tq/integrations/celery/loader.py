"""The `tq.worker.loaders` entry point: lets `tq-worker` serve a Celery application."""

import sys
from collections.abc import Callable

from tq.errors import Unsupported
from tq.host import refusal


def load(import_target: Callable[[], object]) -> object:
    found = import_target()
    base = sys.modules.get("celery.app.base")
    if base is None or not isinstance(found, base.Celery):
        return found
    if text := refusal("a Celery application in tq-worker", "run `celery worker --pool solo`, or use WSL"):
        raise Unsupported(text)
    from tq.integrations.celery.tq_worker.app import CeleryApp

    return CeleryApp(found)
