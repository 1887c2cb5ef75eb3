"""The endpoint that asks a running task and returns its answer."""

import asyncio
from collections.abc import Callable
from typing import Annotated, Any

from fastapi import Query
from pydantic import Field
from starlette.requests import Request
from starlette.responses import Response

from tq import messages
from tq.broker.api.asking import TIMEOUT_S, Ask
from tq.broker.api.rest.dispatch import service_of, wait_while_connected
from tq.broker.api.rest.errors import json_response
from tq.broker.api.rest.models.parameters import WAIT_S_MAX, NoQuery, TaskIdPath, parse_task_id
from tq.broker.api.rest.models.requests import StrictBody
from tq.broker.api.rest.models.types import OR_NULL, Base64, Name
from tq.broker.api.rest.openapi import route_spec
from tq.broker.api.rest.router import Router
from tq.broker.api.stream_peer import StreamPeer
from tq.errors import (
    BadRequest,
    BrokerUnavailable,
    InvalidStatus,
    NoReply,
    Rejected,
    TaskNotFound,
    TooManyConnections,
)
from tq.json_views.workflows import ANSWER
from tq.messages.answers import REPLIED
from tq.model.ids import to_text
from tq.model.limits import MESSAGE_KEY_CHARS_MAX
from tq.model.payloads import pack_value
from tq.protocol.operations import REPLY_OF


class SignalBody(StrictBody):
    name: Annotated[Name, Field(description="The name that the task waits for.")]
    value: Annotated[Any, Field(description="Any JSON value. A Python task receives it decoded.")] = None
    value_base64: Annotated[Base64, Field(description="Instead of value: bytes to deliver unchanged.")] = None

    def packed_value(self) -> bytes:
        if self.value_base64 is not None and self.value is not None:
            raise BadRequest("value: cannot be combined with value_base64")
        return pack_value(self.value, "value") if self.value_base64 is None else self.value_base64


class NewAsk(SignalBody):
    key: Annotated[
        str | None,
        Field(
            min_length=1,
            max_length=MESSAGE_KEY_CHARS_MAX,
            description="If the task knows this key, nothing is sent, and you get the earlier answer.",
        ),
    ] = None
    timeout: Annotated[
        float, Field(ge=0, le=WAIT_S_MAX, description="Seconds to wait for the answer."), OR_NULL
    ] = TIMEOUT_S


def add_ask_route(api: Router, new_id: Callable[[], bytes], stopping: asyncio.Event) -> None:
    errors = [TaskNotFound, InvalidStatus, Rejected, NoReply, TooManyConnections]

    async def read_ask(request: Request, task_id: bytes) -> tuple[Ask, float]:
        """Read an ask's request. The body is freed on return, before the wait."""
        body = await api.bodies.model(request, NewAsk)
        return Ask(task_id, body.name, body.packed_value(), body.key or to_text(new_id())), body.timeout

    @api.handle(
        "POST /tasks/{task_id}/ask",
        route_spec(messages.Signal, ANSWER, "The reply", errors=errors, body=NewAsk),
    )
    async def ask_task(request: Request, task_id: TaskIdPath, query: Annotated[NoQuery, Query()]) -> Response:
        """Send a signal to an unfinished task, and wait for its answer. It also needs `read_tasks`."""
        ask, timeout_s = await read_ask(request, parse_task_id(task_id))
        service, peer = (
            service_of(request),
            StreamPeer(lambda _: None),
        )  # the read reports a deleted namespace
        if refusal := service.connect(peer):
            raise refusal

        async def call(message: messages.Request) -> messages.Reply:
            return await api.dispatcher.call(request, message, REPLY_OF[type(message)], peer=peer)

        asking = asyncio.ensure_future(ask.run(call, timeout_s))
        try:
            await wait_while_connected(asking, request, stopping, seconds=None)
        except BrokerUnavailable as error:
            raise ask.unknown(error.text) if asking.cancelled() else error from None
        finally:
            service.disconnected(peer)
        answer = messages.Answer(REPLIED, asking.result())
        return await api.dispatcher.convert(request, lambda: json_response(ANSWER.encode(answer)))
