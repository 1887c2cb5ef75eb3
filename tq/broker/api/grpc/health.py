"""`grpc.health.v1.Health`, which needs no key. It follows readiness, as REST's `/readyz` does.

The stock servicer writes to all watchers under one lock, so one that stops reading would block the rest.
"""

import asyncio
from collections.abc import Collection

import grpc
from grpc_health.v1 import health_pb2 as pb

from tq import messages
from tq.broker.api.grpc.anonymous_limit import AnonymousStreamLimit
from tq.broker.api.grpc.dispatch import Context, GrpcDispatcher, parse
from tq.broker.api.grpc.runtime.call import Handler
from tq.broker.auth.permissions import prober
from tq.broker.service import Caller
from tq.errors import TqError

NAME = pb.DESCRIPTOR.services_by_name["Health"].full_name
LIVENESS = "liveness"
"""A service name that is SERVING until shutdown, with or without a quorum."""
POLL_S = 0.5
"""How often readiness is checked while someone watches."""


class Health:
    name = NAME

    def __init__(self, calls: GrpcDispatcher, limit: AnonymousStreamLimit, services: Collection[str]) -> None:
        """Prepare the health service.

        services: the names that follow readiness. "" stands for the whole broker.
        """
        self._calls = calls
        self._limit = limit
        self._services = services
        self._prober = Caller(calls.null_peer, prober())
        self._is_ready = False
        self._is_stopping = False
        self._poller: asyncio.Task[None] | None = None
        self._watchers: set[asyncio.Event] = set()

    def handlers(self) -> dict[str, Handler]:
        """Return the handler for each method's name."""
        methods = {"Check": self._check, "Watch": self._watch}
        return {name: self._calls.streaming(method, needs_key=False) for name, method in methods.items()}

    def stop(self) -> None:
        """Report NOT_SERVING for every name from now on."""
        self._is_stopping = True
        self._notify()

    def _status_of(self, service: str) -> pb.HealthCheckResponse.ServingStatus:
        if service != LIVENESS and service not in self._services:
            return pb.HealthCheckResponse.SERVICE_UNKNOWN
        is_serving = not self._is_stopping and (self._is_ready or service == LIVENESS)
        return pb.HealthCheckResponse.SERVING if is_serving else pb.HealthCheckResponse.NOT_SERVING

    def _notify(self) -> None:
        for changed in self._watchers:
            changed.set()

    async def _refresh(self) -> None:
        replied = asyncio.Event()

        def on_reply(reply: messages.Reply | TqError) -> None:
            is_ready = isinstance(reply, messages.Health) and reply.is_ready
            if is_ready != self._is_ready:
                self._is_ready = is_ready
                self._notify()
            replied.set()

        self._calls.default_service.handle(self._prober, messages.GetHealth(), on_reply)
        await replied.wait()

    async def _poll(self) -> None:
        while True:
            await asyncio.sleep(POLL_S)
            await self._refresh()

    async def _check(self, context: Context, data: bytes) -> None:
        service = parse(pb.HealthCheckRequest, data).service
        if service in self._services:
            await self._refresh()
        status = self._status_of(service)
        if status == pb.HealthCheckResponse.SERVICE_UNKNOWN:
            context.end(grpc.StatusCode.NOT_FOUND, "there is no such service")
        else:
            context.respond(pb.HealthCheckResponse(status=status).SerializeToString())

    async def _watch(self, context: Context, data: bytes) -> None:
        service = parse(pb.HealthCheckRequest, data).service
        await self._limit.serve(lambda: self._stream_status(context, service))

    async def _stream_status(self, context: Context, service: str) -> None:
        """Stream the current status and each change, coalescing rapid ones."""
        changed = asyncio.Event()
        self._watchers.add(changed)
        self._poller = self._poller or asyncio.create_task(self._poll())
        shown = None
        try:
            await self._refresh()
            while True:
                changed.clear()
                # Unlike Check, Watch stays open for an unknown service.
                status = self._status_of(service)
                if status != shown:
                    shown = status
                    await self._calls.write(
                        context, pb.HealthCheckResponse(status=status).SerializeToString()
                    )
                await changed.wait()
        finally:
            self._watchers.discard(changed)
            if not self._watchers and self._poller is not None:
                self._poller.cancel()
                self._poller = None
