"""Publishes events, and reads them from the WebSocket of a scripted server."""

import asyncio
import json
from typing import Any
from uuid import NAMESPACE_OID, uuid5

from websockets.asyncio.client import ClientConnection

from tests.integration.broker.api.rest.serving import ScriptedServer
from tests.support.waiting import DEADLINE_S
from tq.broker.events import EventBus

EVENTS = "/api/v1/events"


def address(server: ScriptedServer, query: str = "") -> str:
    return f"ws://{server.host}:{server.port}{EVENTS}{query}"


async def next_of(socket: ClientConnection) -> Any:
    async with asyncio.timeout(DEADLINE_S):
        return json.loads(await socket.recv())


def id_of(queue: str) -> str:
    return str(uuid5(NAMESPACE_OID, queue))


def tell(event_bus: EventBus, *queues: str, size: int = 0) -> None:
    """One task update for each queue."""
    fields = (
        {"task_id": id_of(queue), "task_type": "t", "queue": queue, "status": "pending"} for queue in queues
    )
    event_bus.publish(1_700_000_000_000, "task_update", [each | {"error": "x" * size} for each in fields])
