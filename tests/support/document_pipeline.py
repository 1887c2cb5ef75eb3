"""Runs the reference application under `tq_app`, with SQLite and a fake vendor."""

import random
from uuid import uuid4

import httpx
import pytest
from sqlalchemy import create_engine

from examples.document_pipeline import database, vendor
from examples.document_pipeline.database import Base, Document, Session
from examples.document_pipeline.fake_vendor import FakeVendor
from examples.document_pipeline.tasks import Review, process

APPROVAL = Review(is_approved=True, reviewer="ops")
PAGES = ["broker queue", "worker queue"]


@pytest.fixture(autouse=True)
def sqlite(tmp_path):
    engine = create_engine(f"sqlite:///{tmp_path}/documents.db")
    Base.metadata.create_all(engine)
    Session.configure(bind=engine)
    yield
    Session.configure(bind=database.engine)
    engine.dispose()


@pytest.fixture(autouse=True)
def fake(tq_app):
    fake = FakeVendor(
        random.Random(1), flakiness=0, latency_seconds=0, clock=lambda: tq_app.clock.now_ms() / 1000
    )
    with fake.serve() as url, httpx.Client(base_url=url, timeout=60) as http, vendor.http.override(http):
        yield fake


def store(pages=PAGES, tenant="acme", **values):
    document = Document(id=uuid4(), tenant=tenant, pages=pages, **values)
    with Session.begin() as session:
        session.add(document)
    return document.id


def start(pages=PAGES, review=None):
    document_id = store(pages)
    handle = process.send("acme", document_id)
    if review is not None:
        handle.signal("review", review)
    return document_id, handle
