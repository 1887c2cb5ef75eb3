"""The service's API: `uvicorn examples.document_pipeline.web:api`.

Every request is safe to repeat. The tenant in the path is trusted, so put authentication in front of it.
"""

import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from datetime import date, datetime
from typing import Annotated
from uuid import UUID

from fastapi import FastAPI, HTTPException, Request
from fastapi.responses import JSONResponse
from pydantic import BaseModel, Field
from sqlalchemy import select
from sqlalchemy.exc import IntegrityError

import tq
from examples.document_pipeline import database, summaries
from examples.document_pipeline.app import app
from examples.document_pipeline.database import Base, Digest, Document, Session, Status, Translation, outbox
from examples.document_pipeline.ownership import OwnDocument, Tenant
from examples.document_pipeline.tasks import Review, process, translate

PAGES_MAX = 1_000
PAGE_CHARS_MAX = 100_000
DIGESTS_MAX = 30


class Upload(BaseModel):
    pages: list[Annotated[str, Field(max_length=PAGE_CHARS_MAX)]] = Field(min_length=1, max_length=PAGES_MAX)


class DocumentView(BaseModel):
    status: Status
    restarts: int
    preview: int | None
    review_by: datetime | None
    reviewer: str | None
    index: dict[str, list[int]] | None


@asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    """The relay submits the tasks that a crash or an outage of the broker left in the outbox."""
    Base.metadata.create_all(database.engine)
    stop = threading.Event()
    relay = threading.Thread(target=lambda: outbox.relay(database.engine, stop=stop), daemon=True)
    relay.start()
    yield
    stop.set()
    relay.join()
    app.close()


api = FastAPI(title="Document pipeline", lifespan=lifespan)
api.include_router(summaries.router)


@api.exception_handler(tq.BrokerUnavailable)
@api.exception_handler(tq.OutcomeUnknown)
@api.exception_handler(tq.QueueFull)
def ask_to_repeat(_: Request, error: Exception) -> JSONResponse:
    return JSONResponse({"detail": f"repeat the request: {error}"}, 503)


@api.put("/tenants/{tenant}/documents/{document_id}", status_code=202)
def upload(tenant: Tenant, document_id: UUID, body: Upload) -> None:
    """The document's id is also its task's id, and part of its payment's idempotency key."""
    with suppress(IntegrityError), Session.begin() as session:
        session.add(Document(id=document_id, tenant=tenant, pages=body.pages))
        outbox.send(session, process.options(task_id=document_id).prepare(tenant, document_id))
    document = database.load(document_id)
    if (document.tenant, document.pages) != (tenant, body.pages):
        raise HTTPException(409, "another document has this id")


@api.get("/tenants/{tenant}/documents/{document_id}")
def show(document: OwnDocument) -> DocumentView:
    return DocumentView.model_validate(document, from_attributes=True)


@api.post("/tenants/{tenant}/documents/{document_id}/review", status_code=202)
def review(document: OwnDocument, body: Review) -> None:
    """The first review decides. It may arrive before the draft is ready."""
    send_signal(document, "review", body)


@api.post("/tenants/{tenant}/documents/{document_id}/extend", status_code=202)
def extend(document: OwnDocument) -> None:
    """Start the review period again."""
    send_signal(document, "extend")


def send_signal(document: Document, name: str, value: object = None) -> None:
    try:
        app.handle(str(document.id)).signal(name, value)
    except tq.InvalidStatus, tq.TaskNotFound:
        raise HTTPException(409, "the document is not being processed") from None


@api.post("/tenants/{tenant}/documents/{document_id}/cancel")
def cancel(document: OwnDocument) -> Status:
    """Return the final status, which is not `aborted` if the cancel came too late."""
    # Close it first: a task that is still in the outbox cannot be cancelled, and then finds it closed.
    status = database.close(document.id, document.restarts, Status.ABORTED)
    with suppress(tq.InvalidStatus, tq.TaskNotFound):
        app.handle(str(document.id)).cancel(force=True)
    return status


@api.put("/tenants/{tenant}/documents/{document_id}/translation", status_code=202)
def start_translation(document: OwnDocument) -> None:
    translate.send(document.id)


@api.post("/tenants/{tenant}/documents/{document_id}/translation/stop", status_code=202)
def stop_translation(document: OwnDocument) -> None:
    try:
        translate.s(document.id).signal("stop")
    except tq.TaskNotFound:
        raise HTTPException(409, "the document is not being translated") from None


@api.get("/tenants/{tenant}/documents/{document_id}/translation")
def show_translation(document: OwnDocument) -> list[str | None]:
    with Session() as session:
        if translation := session.get(Translation, document.id):
            return translation.pages
    raise HTTPException(404, "the document has no translation")


@api.get("/tenants/{tenant}/digests")
def list_digests(tenant: Tenant) -> dict[date, int]:
    """The number of documents published on each of the last days."""
    with Session() as session:
        digests = session.scalars(select(Digest).order_by(Digest.due_at.desc()).limit(DIGESTS_MAX))
        return {digest.day: digest.published.get(tenant, 0) for digest in digests}
