import uuid
from contextlib import contextmanager

import pytest

from tests.support.paths import ROOT
from tests.system.integrations.celery.conftest import ADMIN_KEY, KEY
from tests.system.integrations.celery.shop import make_app

EXTENDED = "tests.system.integrations.celery.transport.extended"


@pytest.fixture
def app(site):
    with make_app(site.url, f"q-{uuid.uuid4()}") as app:
        yield app


@pytest.fixture
def admin_url(site, monkeypatch):
    """A URL whose key may purge. Its option gives it a client that no other test closes."""
    monkeypatch.setenv("TQ_TLS_CA", site.ca_path)
    return site.url.replace(KEY, ADMIN_KEY) + "&priority=high-first"


@contextmanager
def extended_worker(site, queue, *options):
    command = ("celery", "-A", EXTENDED, "worker", "-n", f"{queue}@test", *options)
    env = {"CELERY_CUSTOM_WORKER_POOL": f"{__package__}.pool:Pool", "PYTHONPATH": str(ROOT)}
    with site.start(queue, *command, env=env) as worker:
        yield worker
