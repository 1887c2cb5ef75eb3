"""The WebSocket event stream. docs/reference/rest.md describes its filters, resumption and close codes.

A slow client holds at most the event buffer's capacity in references and never blocks others. It is then
closed with the sequence number to resume from.
"""

import asyncio
import binascii
import json
from base64 import urlsafe_b64decode
from typing import Annotated, Any, Literal
from weakref import WeakKeyDictionary

from pydantic import BaseModel, ConfigDict, Field, ValidationError
from starlette.websockets import WebSocket, WebSocketDisconnect

from tq import json_views
from tq.broker.api.rest.dispatch import RestDispatcher, service_of
from tq.broker.api.rest.errors import ErrorResponder, validation_error
from tq.broker.api.rest.models.filters import Status
from tq.broker.api.rest.models.types import Name, TaskIdText
from tq.broker.api.rest.origins import check_origin
from tq.broker.api.rest.router import Router
from tq.broker.api.stream_peer import StreamPeer
from tq.broker.auth.proxy_users import USER_HEADER
from tq.broker.events import BrokerEvent, EventBus, Subscription
from tq.broker.garbage import drop_tracebacks
from tq.broker.service import Caller
from tq.errors import AuthenticationFailed, BadRequest, TqError
from tq.messages import Watch
from tq.model import ids
from tq.model.limits import INT_MAX

CACHE_CHARS_MAX = 1_000_000
"""Size of the cache of encoded events. Subscribers that keep up share its entries."""


class EventEncoder:
    """Encodes each recent event of one bus once for all subscribers. Not thread-safe."""

    def __init__(self, chars_max: int = CACHE_CHARS_MAX) -> None:
        self._chars_max = chars_max
        self._chars = 0
        self._encoded: dict[int, str] = {}

    def encode(self, event: BrokerEvent) -> str:
        text = self._encoded.get(event.seq)
        return text if text is not None else self._write(event)

    def _write(self, event: BrokerEvent) -> str:
        document = {
            "type": event.type,
            "seq": event.seq,
            "at": json_views.iso_timestamp(event.at_ms),
            **event.fields,
        }
        text = self._encoded[event.seq] = compact_json(document)
        self._chars += len(text)
        while self._chars > self._chars_max:
            self._chars -= len(self._encoded.pop(next(iter(self._encoded))))
        return text


def compact_json(document: object) -> str:
    return json.dumps(document, ensure_ascii=False, separators=(",", ":"))


SUBPROTOCOL = "tq.events"
BEARER = "tq.bearer."
"""Subprotocol prefix for a base64url key. Browsers cannot set WebSocket headers, and URLs end up in logs."""
EVENTS_PER_BATCH = 100
"""Events sent before yielding to the event loop."""
KEY_CHECK_S = 5.0
"""How often a stream checks whether its key was revoked."""
BAD_MESSAGE, KEY_REVOKED, NAMESPACE_DELETED, TOO_SLOW, RESTARTING = 4000, 4001, 4004, 4008, 1012
NAMES_MAX = 100
REASON_BYTES_MAX = 120
"""The longest reason of a close frame, which holds 125 bytes, two of them for the code."""

EventType = Literal["task_update", "worker_update", "stats"]


class EventFilter(BaseModel):
    """A subscription filter. An empty list matches everything; all but `types` apply only to task updates.

    Impossible values are rejected, so that a typo does not produce a silent stream.
    """

    model_config = ConfigDict(strict=True, extra="forbid")

    types: Annotated[list[EventType], Field(max_length=NAMES_MAX)] = []
    task_ids: Annotated[list[TaskIdText], Field(max_length=NAMES_MAX)] = []
    task_types: Annotated[list[Name], Field(max_length=NAMES_MAX)] = []
    queues: Annotated[list[Name], Field(max_length=NAMES_MAX)] = []
    statuses: Annotated[list[Status], Field(max_length=NAMES_MAX)] = []

    @property
    def leaves_tasks_out(self) -> bool:
        return bool(self.types) and "task_update" not in self.types

    @property
    def only_task(self) -> str | None:
        """The canonical task id, if the filter matches exactly one task."""
        if self.types != ["task_update"] or len(self.task_ids) != 1:
            return None
        try:
            return ids.to_text(ids.from_text(self.task_ids[0]))
        except BadRequest:
            return None

    def wants(self, event: BrokerEvent) -> bool:
        if self.types and event.type not in self.types:
            return False
        if event.type != "task_update":
            return True
        fields = event.fields
        return (
            (not self.task_ids or fields["task_id"] in self.task_ids)
            and (not self.task_types or fields["task_type"] in self.task_types)
            and (not self.queues or fields["queue"] in self.queues)
            and (not self.statuses or fields["status"] in self.statuses)
        )


class EventStream:
    """One client's stream. `send` and `listen` run concurrently."""

    def __init__(
        self,
        socket: WebSocket,
        bus: EventBus,
        encoder: EventEncoder,
        event_filter: EventFilter,
        since: int | None,
    ) -> None:
        self._socket = socket
        self._encoded = encoder
        self._filter = event_filter
        self._ready = asyncio.Event()
        self.lagged = asyncio.Event()
        self.last_seq = bus.last_seq if since is None else since
        self._bus = bus
        self._subscription = self._subscribe(since)

    def _subscribe(self, since: int | None = None) -> Subscription:
        """Subscribe as narrowly as the filter allows, so that unwanted events are never built."""
        narrow: dict[str, Any] = {}
        if self._filter.leaves_tasks_out:
            narrow = {"leaves_tasks_out": True}
        elif self._filter.only_task is not None:
            narrow = {"task_id": self._filter.only_task}
        return self._bus.subscribe(self._wants, since=since, on_ready=self._on_ready, **narrow)

    def _replace_filter(self, event_filter: EventFilter) -> None:
        """Switch filters. Queued events are checked against the new one."""
        before = self._subscription
        self._filter = event_filter
        self._subscription = self._subscribe()
        self._subscription.take_over(before)
        before.close()

    async def send(self) -> None:
        """Send events until cancelled."""
        if self._subscription.missed:
            await self._socket.send_text(compact_json({"type": "gap", "since": self.last_seq}))
        while True:
            events = self._subscription.take(EVENTS_PER_BATCH)
            if not events:
                self._ready.clear()
                await self._ready.wait()
                continue
            for event in events:
                if self._filter.wants(event):
                    await self._socket.send_text(self._encoded.encode(event))
                self.last_seq = event.seq
            await asyncio.sleep(0)

    async def listen(self) -> str:
        """Apply and echo filters. Return the error for the first invalid one. Raises WebSocketDisconnect."""
        while True:
            message = await self._socket.receive()
            if message["type"] == "websocket.disconnect":
                raise WebSocketDisconnect(message["code"])
            try:
                self._replace_filter(EventFilter.model_validate_json(message.get("text") or ""))
            except ValidationError as error:
                return validation_error(_error_details(error)).text
            await self._socket.send_text(compact_json({"type": "filter", **self._filter.model_dump()}))

    def close(self) -> None:
        self._subscription.close()
        del self._subscription  # it forms a cycle with this stream, which would keep the socket's buffers

    def _wants(self, event: BrokerEvent) -> bool:
        return self._filter.wants(event)

    def _on_ready(self) -> None:
        if self._subscription.is_lagged:
            self.lagged.set()
        self._ready.set()


def add_event_routes(
    router: Router, responder: ErrorResponder, stopping: asyncio.Event, check_s: float
) -> None:
    """Add the routes of the event streams. Streams check for a revoked key every `check_s` seconds."""
    dispatcher = router.dispatcher
    # Sequence numbers, which key the cache, repeat between namespaces.
    encoders: WeakKeyDictionary[EventBus, EventEncoder] = WeakKeyDictionary()

    @router.websocket("/events")
    async def events(socket: WebSocket) -> None:
        try:
            check_origin(socket.scope, asks_for_keys=dispatcher.asks_for_keys)
            caller = await dispatcher.authorize(socket, Watch, token=_offered_key(socket))
            event_filter, since = _parse_query(socket)
            service, deleted = service_of(socket), asyncio.Event()
            connection = StreamPeer(lambda _: deleted.set())
            if refusal := service.connect(connection):
                raise refusal
        except TqError as error:
            await socket.send_denial_response(responder.response(error))
            return
        bus = service.event_bus
        stream = EventStream(socket, bus, encoders.setdefault(bus, EventEncoder()), event_filter, since)
        try:
            await socket.accept(SUBPROTOCOL if SUBPROTOCOL in socket.scope["subprotocols"] else None)
            code, reason = await _run(stream, deleted, dispatcher, caller, stopping, check_s)
            await socket.close(code, reason.encode()[:REASON_BYTES_MAX].decode(errors="ignore"))
        except WebSocketDisconnect as left:
            drop_tracebacks(left)
        finally:
            stream.close()
            service.disconnected(connection)


async def _run(
    stream: EventStream,
    deleted: asyncio.Event,
    dispatcher: RestDispatcher,
    caller: Caller,
    stopping: asyncio.Event,
    check_s: float,
) -> tuple[int, str]:
    """Run a stream and return its close code and reason. Raises WebSocketDisconnect."""
    sending = asyncio.ensure_future(stream.send())
    listening = asyncio.ensure_future(stream.listen())
    lagging = asyncio.ensure_future(stream.lagged.wait())
    ending = asyncio.ensure_future(stopping.wait())
    deletion = asyncio.ensure_future(deleted.wait())
    tasks: set[asyncio.Future[Any]] = {sending, listening, lagging, ending, deletion}
    try:
        while True:
            done, _ = await asyncio.wait(tasks, timeout=check_s, return_when=asyncio.FIRST_COMPLETED)
            if ending in done:
                return RESTARTING, "the broker is stopping; connect again"
            if deletion in done:
                return NAMESPACE_DELETED, "the namespace was deleted"
            if lagging in done:
                return TOO_SLOW, f"too slow: events were dropped; connect again with since={stream.last_seq}"
            if listening in done:
                return BAD_MESSAGE, listening.result()
            if sending in done:
                sending.result()
            if not dispatcher.is_key_valid(caller):
                return KEY_REVOKED, "the API key was revoked"
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


def _parse_query(socket: WebSocket) -> tuple[EventFilter, int | None]:
    """Parse the filter and `since` from the query string. Raises BadRequest."""
    event_filter: dict[str, list[str]] = {}
    since: int | None = None
    for name, value in socket.query_params.multi_items():
        if name == "since":
            if since is not None:
                raise BadRequest("since: is given more than once")
            if not (value.isascii() and value.isdigit() and len(value) < 20 and int(value) <= INT_MAX):
                raise BadRequest("since: should be the seq of an event")
            since = int(value)
        else:
            event_filter.setdefault(name, []).extend(filter(None, value.split(",")))
    try:
        return EventFilter.model_validate(event_filter), since
    except ValidationError as error:
        raise validation_error(_error_details(error)) from None


def _offered_key(socket: WebSocket) -> str | None:
    """Return the key offered as a subprotocol, if any. Raises AuthenticationFailed."""
    offered = [name for name in socket.scope["subprotocols"] if name.startswith(BEARER)]
    # A proxy that signs users in replaces the Authorization header, but not the browser's subprotocols.
    if not offered or (USER_HEADER in socket.headers and "authorization" in socket.headers):
        return None
    text = offered[0].removeprefix(BEARER)
    try:
        return urlsafe_b64decode(text + "=" * (-len(text) % 4)).decode()
    except binascii.Error, ValueError:
        raise AuthenticationFailed(f"the subprotocol {BEARER}... is not base64url of a key") from None


def _error_details(error: ValidationError) -> list[Any]:
    return list(error.errors(include_url=False, include_context=False, include_input=False))
