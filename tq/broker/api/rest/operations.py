"""Calls of operators: what the broker holds and who works on it, pausing queues, forgetting tasks."""

from __future__ import annotations

from typing import Annotated, Any

from fastapi import APIRouter, Query
from starlette.requests import Request
from starlette.responses import Response

from tq import documents
from tq.broker.api.rest.answers import (
    PurgedTasks,
    QueuePaused,
    StatsShown,
    WorkerDrained,
    WorkerList,
)
from tq.broker.api.rest.bodies import BodyReader
from tq.broker.api.rest.errors import json_response
from tq.broker.api.rest.gate import RestDispatcher
from tq.broker.api.rest.openapi import route_spec
from tq.broker.api.rest.parameters import NoQuery, QueuePath, ReadQuery, WorkerPath
from tq.broker.api.rest.schemas import PauseBody, PurgeBody
from tq.errors import WorkerNotFound
from tq.protocol.validate import check_request
from tq.task import STATE_OF_STATUS
from tq.verbs import (
    Done,
    Drained,
    DrainWorker,
    GetStats,
    ListWorkers,
    PauseQueue,
    Purge,
    Purged,
    ResumeQueue,
    Stats,
    Workers,
)


def add_admin_routes(router: APIRouter, gate: RestDispatcher, bodies: BodyReader) -> None:

    @router.get("/stats", **route_spec(GetStats, answer=StatsShown, text="Counts and ages"))
    async def stats(request: Request, query: Annotated[ReadQuery, Query()]) -> Response:
        """Counts and ages, in all and queue by queue."""
        return json_response(documents.of_stats(await gate.call(request, GetStats(query.level), Stats)))

    @router.get("/workers", **route_spec(ListWorkers, answer=WorkerList, text="The workers"))
    async def workers(request: Request, query: Annotated[NoQuery, Query()]) -> Response:
        """The workers this broker knows, with what they run."""
        return json_response(documents.of_workers(await gate.call(request, ListWorkers(), Workers)))

    # A name of a worker or a queue may hold a slash: `path` takes it with or without %2F.
    @router.post(
        "/workers/{worker:path}/drain",
        **route_spec(DrainWorker, WorkerNotFound, answer=WorkerDrained, text="It is told"),
    )
    async def drain(request: Request, worker: WorkerPath, query: Annotated[NoQuery, Query()]) -> Response:
        """Hand a worker nothing more; it finishes what it runs and goes. All its sessions, or the one with this id."""
        found = await gate.call(request, check_request(DrainWorker(worker)), Drained)
        return json_response(documents.of_drained(worker, found))

    @router.post("/queues/{queue:path}/pause", **_queue_call(PauseQueue, PauseBody))
    async def pause(request: Request, queue: QueuePath, query: Annotated[NoQuery, Query()]) -> Response:
        """Hand out nothing from this queue until it is resumed. Running tasks go on."""
        body = await bodies.model(request, PauseBody)
        await gate.call(request, check_request(PauseQueue(queue, body.reason)), Done)
        return json_response({"queue": queue, "paused": True})

    @router.post("/queues/{queue:path}/resume", **_queue_call(ResumeQueue, None))
    async def resume(request: Request, queue: QueuePath, query: Annotated[NoQuery, Query()]) -> Response:
        """Hand out from this queue again."""
        await gate.call(request, check_request(ResumeQueue(queue)), Done)
        return json_response({"queue": queue, "paused": False})

    @router.post(
        "/tasks/purge", **route_spec(Purge, answer=PurgedTasks, text="Forgotten so many", body=PurgeBody)
    )
    async def purge(request: Request, query: Annotated[NoQuery, Query()]) -> Response:
        """Forget ended tasks of one status, or cancel and forget waiting ones. Call again while `more`."""
        body = await bodies.model(request, PurgeBody)
        verb = Purge(
            STATE_OF_STATUS[body.status], body.older_than_seconds, body.queue, body.task_type, body.limit
        )
        return json_response(documents.of_purged(await gate.call(request, verb, Purged)))


def _queue_call(verb: type[PauseQueue] | type[ResumeQueue], body: type[PauseBody] | None) -> dict[str, Any]:
    return route_spec(verb, answer=QueuePaused, text="So it is", body=body, body_required=False)
