"""The REST application on a benchmark's broker, called without a socket."""

import asyncio

from starlette.types import ASGIApp, Message

from benchmarks.growth.state import Broker
from tq.broker.admission.limits import Admission, Limits
from tq.broker.api.rest.app import RestContext, make_app
from tq.broker.api.rest.dispatch import CHARGE
from tq.broker.api.rest.errors import ErrorResponder
from tq.broker.auth.permissions import OpenAccess
from tq.broker.metrics.exporter import Exporter
from tq.broker.metrics.request_counters import RequestCounters
from tq.broker.metrics.samples import Histogram, LogSamples
from tq.broker.service import Service


def rest_app(broker: Broker) -> ASGIApp:
    counters, engines = RequestCounters(), broker.backend.namespaces
    service = Service(broker.backend, OpenAccess(), Admission(Limits()), counters, broker.on_fatal)
    exporter = Exporter(
        lambda _: {name: engine.measures() for name, engine in engines.items()},
        lambda: LogSamples(0, True, 0, {}, Histogram((1,))),
        counters,
        node_id="node",
    )
    context = RestContext(service, counters, broker.clock, broker.new_id, exporter.render_for)
    broker.cleanup.callback(context.parser.close)
    return make_app(context, ErrorResponder(broker.clock, counters))


async def get(app: ASGIApp, path: str, *, until: bytes) -> None:
    """Send a request, and return once a part of its response contains `until`. A stream stays open."""
    arrived = asyncio.get_running_loop().create_future()

    start: list[Message] = []

    async def receive() -> Message:
        return await asyncio.Future[Message]()  # the client never disconnects

    async def send(message: Message) -> None:
        if len(start) < 2:
            start.append(message)
        if not arrived.done() and until in message.get("body", b""):
            arrived.set_result(None)

    scope = {
        "type": "http",
        "method": "GET",
        "path": path,
        "query_string": b"",
        "headers": [],
        CHARGE: lambda namespace: None,
    }
    serving = asyncio.ensure_future(app(scope, receive, send))
    await asyncio.wait((arrived, serving), return_when=asyncio.FIRST_COMPLETED)
    assert arrived.done(), f"the response to {path} lacks {until!r}: {serving.exception() or start}"
