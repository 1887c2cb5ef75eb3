"""Operator endpoints: statistics, workers, queues, purging, failures and dead letters."""

from __future__ import annotations

from typing import Annotated, Any

from fastapi import APIRouter, Query
from starlette.requests import Request
from starlette.responses import Response

from tq import json_views
from tq.broker.api.rest.bodies import BodyReader
from tq.broker.api.rest.dispatch import RestDispatcher
from tq.broker.api.rest.errors import json_response
from tq.broker.api.rest.models.parameters import (
    DeadLettersQuery,
    FailuresQuery,
    NoQuery,
    QueuePath,
    QueuesQuery,
    ReadQuery,
    WorkerPath,
)
from tq.broker.api.rest.models.requests import PauseBody, PurgeBody
from tq.broker.api.rest.models.responses import (
    DeadLetterGroups,
    FailureList,
    Me,
    PurgedTasks,
    QueueList,
    QueuePaused,
    SeriesShown,
    StatsShown,
    WorkerDrained,
    WorkerList,
)
from tq.broker.api.rest.openapi import any_key_route_spec, route_spec
from tq.broker.auth.permissions import Permission
from tq.errors import WorkerNotFound
from tq.messages import (
    DeadLetters,
    Done,
    Drained,
    DrainWorker,
    Failures,
    GetSeries,
    GetStats,
    GroupDeadLetters,
    ListFailures,
    ListQueues,
    ListWorkers,
    PauseQueue,
    Purge,
    Purged,
    Queues,
    ResumeQueue,
    Series,
    Stats,
    Workers,
)
from tq.protocol.validate import check_request
from tq.task import STATE_OF_STATUS
from tq.version import VERSION


def add_admin_routes(router: APIRouter, dispatcher: RestDispatcher, bodies: BodyReader) -> None:

    @router.get("/stats", **route_spec(GetStats, response=StatsShown, text="Counts and ages"))
    async def stats(request: Request, query: Annotated[ReadQuery, Query()]) -> Response:
        """Get task counts and ages, in total and per queue."""
        return json_response(
            json_views.of_stats(await dispatcher.call(request, GetStats(query.level), Stats))
        )

    @router.get("/workers", **route_spec(ListWorkers, response=WorkerList, text="The workers"))
    async def workers(request: Request, query: Annotated[NoQuery, Query()]) -> Response:
        """List workers and their running tasks."""
        return json_response(json_views.of_workers(await dispatcher.call(request, ListWorkers(), Workers)))

    # Names may contain a slash, and `path` accepts it literally or as %2F.
    @router.post(
        "/workers/{worker:path}/drain",
        **route_spec(DrainWorker, WorkerNotFound, response=WorkerDrained, text="Draining"),
    )
    async def drain(request: Request, worker: WorkerPath, query: Annotated[NoQuery, Query()]) -> Response:
        """Stop dispatching to a worker or session. It finishes its tasks and exits."""
        found = await dispatcher.call(request, check_request(DrainWorker(worker)), Drained)
        return json_response(json_views.of_drained(worker, found))

    @router.post("/queues/{queue:path}/pause", **_queue_call(PauseQueue, PauseBody))
    async def pause(request: Request, queue: QueuePath, query: Annotated[NoQuery, Query()]) -> Response:
        """Stop dispatching from a queue. Running tasks continue."""
        body = await bodies.model(request, PauseBody)
        await dispatcher.call(request, check_request(PauseQueue(queue, body.reason)), Done)
        return json_response({"queue": queue, "paused": True})

    @router.post("/queues/{queue:path}/resume", **_queue_call(ResumeQueue, None))
    async def resume(request: Request, queue: QueuePath, query: Annotated[NoQuery, Query()]) -> Response:
        """Resume dispatching from a queue."""
        await dispatcher.call(request, check_request(ResumeQueue(queue)), Done)
        return json_response({"queue": queue, "paused": False})

    @router.post(
        "/tasks/purge",
        **route_spec(Purge, response=PurgedTasks, text="Number of tasks deleted", body=PurgeBody),
    )
    async def purge(request: Request, query: Annotated[NoQuery, Query()]) -> Response:
        """Delete tasks of one status, cancelling waiting ones first. Repeat while `more` is true."""
        body = await bodies.model(request, PurgeBody)
        message = Purge(
            STATE_OF_STATUS[body.status], body.older_than_seconds, body.queue, body.task_type, body.limit
        )
        return json_response(json_views.of_purged(await dispatcher.call(request, message, Purged)))


def _queue_call(
    message: type[PauseQueue] | type[ResumeQueue], body: type[PauseBody] | None
) -> dict[str, Any]:
    return route_spec(message, response=QueuePaused, text="The pause state", body=body, body_required=False)


def add_overview_routes(router: APIRouter, dispatcher: RestDispatcher, node_id: str) -> None:

    @router.get("/me", **any_key_route_spec(response=Me, text="The caller"))
    async def me(request: Request, query: Annotated[NoQuery, Query()]) -> Response:
        """Get the key's name and permissions. With authentication off, all are granted."""
        who = (await dispatcher.caller(request)).principal
        is_admin = Permission.ADMIN in who.permissions
        held = [permission.value for permission in Permission if is_admin or permission in who.permissions]
        return json_response(
            {
                "name": who.name,
                "permissions": held,
                "keys_on": dispatcher.asks_for_keys,
                "version": VERSION,
                "node_id": node_id,
            }
        )

    @router.get("/series", **route_spec(GetSeries, response=SeriesShown, text="The last hour"))
    async def series(request: Request, query: Annotated[NoQuery, Query()]) -> Response:
        """Get per-minute counts for the last hour, and latency. The last minute is incomplete."""
        return json_response(json_views.of_series(await dispatcher.call(request, GetSeries(), Series)))

    @router.get("/failures", **route_spec(ListFailures, response=FailureList, text="The newest failures"))
    async def failures(request: Request, query: Annotated[FailuresQuery, Query()]) -> Response:
        """List the latest failed attempts, newest first."""
        found = await dispatcher.call(request, ListFailures(query.limit), Failures)
        return json_response(json_views.of_failures(found))

    @router.get(
        "/dead-letters",
        **route_spec(GroupDeadLetters, response=DeadLetterGroups, text="Groups of dead letters"),
    )
    async def dead_letters(request: Request, query: Annotated[DeadLettersQuery, Query()]) -> Response:
        """Group dead letters by type, queue, error and location. Large sets are scanned gradually."""
        message = GroupDeadLetters(query.task_type, query.queue)
        return json_response(json_views.of_dead_letters(await dispatcher.call(request, message, DeadLetters)))

    @router.get("/queues", **route_spec(ListQueues, response=QueueList, text="The queues"))
    async def queues(request: Request, query: Annotated[QueuesQuery, Query()]) -> Response:
        """List up to 5,000 queues by name, with their counts, rates, task types and pause state."""
        message = ListQueues(query.after)
        return json_response(json_views.of_queues(await dispatcher.call(request, message, Queues)))
