"""The routes that stream a document's summary to a browser, which holds no key of the broker."""

import json
import time
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path
from typing import Annotated
from uuid import UUID, uuid5

from fastapi import APIRouter, Header
from fastapi.responses import FileResponse, StreamingResponse

import tq
from examples.document_pipeline.app import app
from examples.document_pipeline.ownership import OwnDocument
from examples.document_pipeline.tasks import summarize

PROGRESS_SECONDS = 0.5
RESPONSE_SECONDS = 30
"""A response then ends and the browser resumes, so no reader delays a shutdown for long."""
EVENT_ID_MAX = 10_000_000

router = APIRouter(prefix="/tenants/{tenant}/documents/{document_id}/summary")


def summary_id(document_id: UUID) -> str:
    return str(uuid5(document_id, "summary"))


@router.get("", response_class=FileResponse)
def show_page(_: OwnDocument) -> Path:
    """A page that asks for the summary and shows it as it is written."""
    return Path(__file__).with_name("summary.html")


@router.put("", status_code=202)
def start(document: OwnDocument) -> None:
    """The task's id derives from the document's, so all readers share one run."""
    summarize.options(task_id=summary_id(document.id)).send(document.tenant, document.id)


@router.post("/stop", status_code=202)
def stop(document: OwnDocument) -> None:
    """End the summary after the page that is being written."""
    with suppress(tq.InvalidStatus, tq.TaskNotFound):
        app.handle(summary_id(document.id)).signal("stop", True)


@router.get("/events", response_class=StreamingResponse)
def follow(
    document: OwnDocument, last_event_id: Annotated[int, Header(ge=0, le=EVENT_ID_MAX)] = 0
) -> StreamingResponse:
    """Server-sent events: pieces of text, `restarted`, `progress` and a final `end`."""
    events = relay(app.handle(summary_id(document.id)), last_event_id)
    return StreamingResponse(events, media_type="text/event-stream", headers={"Cache-Control": "no-store"})


async def relay(handle: tq.Handle[object], received: int) -> AsyncIterator[str]:
    """An item's id is its number in the stream, so Last-Event-ID is the number of items to skip."""
    deadline = time.monotonic() + RESPONSE_SECONDS
    yield "retry: 500\n\n"
    while time.monotonic() < deadline:
        try:
            async for item in handle.astream(PROGRESS_SECONDS, after=received):
                received += 1
                is_marker = isinstance(item, tq.Restarted)
                yield f"id: {received}\n" + (
                    event("restarted", None) if is_marker else event("message", item)
                )
        except TimeoutError:
            with suppress(tq.TqError):  # the next report replaces it
                progress = await handle.aprogress()
                yield event("progress", {"fraction": progress.fraction, "text": progress.text})
        except tq.TaskFailed, tq.TaskNotFound:
            yield event("end", {"is_complete": False})
            return
        else:
            yield event("end", {"is_complete": True})
            return


def event(name: str, data: object) -> str:
    """JSON has no raw line break, so a value cannot end its event or begin another."""
    return f"event: {name}\ndata: {json.dumps(data)}\n\n"
