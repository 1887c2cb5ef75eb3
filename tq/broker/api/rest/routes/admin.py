"""Calls of operators: what the broker holds and who works on it, pausing queues, forgetting tasks.

Calls that look at the whole: how the last hour went, what failed, what is dead, and what the caller may do.
"""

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


def add_admin_routes(router: APIRouter, gate: RestDispatcher, bodies: BodyReader) -> None:

    @router.get("/stats", **route_spec(GetStats, answer=StatsShown, text="Counts and ages"))
    async def stats(request: Request, query: Annotated[ReadQuery, Query()]) -> Response:
        """Counts and ages, in all and queue by queue."""
        return json_response(json_views.of_stats(await gate.call(request, GetStats(query.level), Stats)))

    @router.get("/workers", **route_spec(ListWorkers, answer=WorkerList, text="The workers"))
    async def workers(request: Request, query: Annotated[NoQuery, Query()]) -> Response:
        """The workers this broker knows, with what they run."""
        return json_response(json_views.of_workers(await gate.call(request, ListWorkers(), Workers)))

    # A name of a worker or a queue may hold a slash: `path` takes it with or without %2F.
    @router.post(
        "/workers/{worker:path}/drain",
        **route_spec(DrainWorker, WorkerNotFound, answer=WorkerDrained, text="It is told"),
    )
    async def drain(request: Request, worker: WorkerPath, query: Annotated[NoQuery, Query()]) -> Response:
        """Hand a worker nothing more; it finishes what it runs and goes. All its sessions, or the one with this id."""
        found = await gate.call(request, check_request(DrainWorker(worker)), Drained)
        return json_response(json_views.of_drained(worker, found))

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
        return json_response(json_views.of_purged(await gate.call(request, verb, Purged)))


def _queue_call(verb: type[PauseQueue] | type[ResumeQueue], body: type[PauseBody] | None) -> dict[str, Any]:
    return route_spec(verb, answer=QueuePaused, text="So it is", body=body, body_required=False)


def add_overview_routes(router: APIRouter, gate: RestDispatcher, node_id: str) -> None:

    @router.get("/me", **any_key_route_spec(answer=Me, text="The caller"))
    async def me(request: Request, query: Annotated[NoQuery, Query()]) -> Response:
        """Who the key belongs to and what it permits; everything, while keys are off."""
        who = (await gate.caller(request)).principal
        is_admin = Permission.ADMIN in who.permissions
        held = [permission.value for permission in Permission if is_admin or permission in who.permissions]
        return json_response(
            {
                "name": who.name,
                "permissions": held,
                "keys_on": gate.asks_for_keys,
                "version": VERSION,
                "node_id": node_id,
            }
        )

    @router.get("/series", **route_spec(GetSeries, answer=SeriesShown, text="The last hour"))
    async def series(request: Request, query: Annotated[NoQuery, Query()]) -> Response:
        """The last hour minute by minute, and how long tasks wait and run. The last number is of the minute that runs."""
        return json_response(json_views.of_series(await gate.call(request, GetSeries(), Series)))

    @router.get("/failures", **route_spec(ListFailures, answer=FailureList, text="The newest failures"))
    async def failures(request: Request, query: Annotated[FailuresQuery, Query()]) -> Response:
        """The attempts that failed last, whatever became of their tasks, newest first."""
        found = await gate.call(request, ListFailures(query.limit), Failures)
        return json_response(json_views.of_failures(found))

    @router.get(
        "/dead-letters",
        **route_spec(GroupDeadLetters, answer=DeadLetterGroups, text="Groups of dead letters"),
    )
    async def dead_letters(request: Request, query: Annotated[DeadLettersQuery, Query()]) -> Response:
        """Dead letters by type, queue and what went wrong, largest group first. Of very many the newest first, all after a while."""
        verb = GroupDeadLetters(query.task_type, query.queue)
        return json_response(json_views.of_dead_letters(await gate.call(request, verb, DeadLetters)))

    @router.get("/queues", **route_spec(ListQueues, answer=QueueList, text="The queues"))
    async def queues(request: Request, query: Annotated[NoQuery, Query()]) -> Response:
        """The queues, each with its counts, its rates, its task types, and whether it is paused."""
        return json_response(json_views.of_queues(await gate.call(request, ListQueues(), Queues)))
