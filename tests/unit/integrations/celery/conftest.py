import pytest
from celery import Celery

from tq.worker.framework import WorkerFlags

FLAGS = WorkerFlags(1, False, "process", 2, (), "info", None, None)


@pytest.fixture
def app():
    """Nothing connects to its broker."""
    return Celery("unit", broker="tq://127.0.0.1:1", set_as_current=False)
