"""The endpoints that read a task's published values."""

import asyncio
from typing import Annotated

from fastapi import Path, Query
from starlette.requests import Request
from starlette.responses import Response

from tq.broker.api.rest.dispatch import service_of, wait_while_connected
from tq.broker.api.rest.errors import json_response
from tq.broker.api.rest.models.parameters import PublishedQuery, ReadQuery, TaskIdPath, parse_task_id
from tq.broker.api.rest.models.types import PublishedName
from tq.broker.api.rest.openapi import route_spec
from tq.broker.api.rest.router import Router
from tq.broker.api.stream_peer import StreamPeer
from tq.errors import TaskNotFound, TooManyConnections
from tq.json_views.published import PUBLISHED_VALUE, PUBLISHED_VALUES, shown_value
from tq.messages import PublishedValues, ReadPublished


def add_published_routes(api: Router, stopping: asyncio.Event) -> None:
    @api.translate("GET /tasks/{task_id}/published", PUBLISHED_VALUES, "The values", errors=[TaskNotFound])
    def list_published(task_id: bytes, query: ReadQuery) -> ReadPublished:
        """List the values that a task has published."""
        return ReadPublished(task_id, consistency=query.level)

    async def wait_for_value(request: Request, read: ReadPublished) -> PublishedValues:
        """Wait for a published value. A waiting reader counts as a connection of its namespace."""
        service = service_of(request)
        peer = StreamPeer(lambda _: None)  # the read reports a deleted namespace
        if refusal := service.connect(peer):
            raise refusal
        reading = asyncio.ensure_future(api.dispatcher.call(request, read, PublishedValues, peer=peer))
        try:
            await wait_while_connected(reading, request, stopping, seconds=None)
        finally:
            service.disconnected(peer)
        return reading.result()

    @api.handle(
        "GET /tasks/{task_id}/published/{name:path}",
        route_spec(ReadPublished, PUBLISHED_VALUE, "The value", errors=[TaskNotFound, TooManyConnections]),
    )
    async def read_published(
        request: Request,
        task_id: TaskIdPath,
        name: Annotated[PublishedName, Path(description="The name of the value.")],
        query: Annotated[PublishedQuery, Query()],
    ) -> Response:
        """Get one published value, without running the task."""
        read = ReadPublished(parse_task_id(task_id), name, consistency=query.level)
        reply = await api.dispatcher.call(request, read, PublishedValues)
        if query.wait and not reply.is_decided:
            reply = await wait_for_value(request, read._replace(wait_ms=round(query.wait * 1000)))
        return await api.dispatcher.convert(
            request, lambda: json_response(PUBLISHED_VALUE.encode(shown_value(name, reply)))
        )
