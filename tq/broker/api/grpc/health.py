"""`grpc.health.v1.Health`, which needs no key.

The stock servicer writes to all watchers under one lock, so one that stops reading would block the rest.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

import grpc
from grpc_health.v1 import health_pb2 as pb

from tq.broker.api.grpc.anonymous_limit import AnonymousStreamLimit
from tq.broker.api.grpc.dispatch import Context, GrpcDispatcher, parse
from tq.broker.api.grpc.runtime.call import Handler

NAME = pb.DESCRIPTOR.services_by_name["Health"].full_name


class Health:
    name = NAME

    def __init__(self, calls: GrpcDispatcher, limit: AnonymousStreamLimit) -> None:
        self._calls = calls
        self._limit = limit
        self._statuses: dict[str, pb.HealthCheckResponse.ServingStatus] = {}
        self._watchers: set[asyncio.Event] = set()

    def handlers(self) -> dict[str, Handler]:
        """method name -> handler"""
        methods = {"Check": self._check, "Watch": self._watch}
        return {name: self._calls.streaming(method, needs_key=False) for name, method in methods.items()}

    def set_status(self, status: pb.HealthCheckResponse.ServingStatus, services: Iterable[str]) -> None:
        """Set the status of these services. "" stands for the whole broker."""
        self._statuses.update(dict.fromkeys(services, status))
        for changed in self._watchers:
            changed.set()

    async def _check(self, context: Context, data: bytes) -> None:
        service = parse(pb.HealthCheckRequest, data).service
        status = self._statuses.get(service)
        if status is None:
            context.end(grpc.StatusCode.NOT_FOUND, "there is no such service")
        else:
            context.answer(pb.HealthCheckResponse(status=status).SerializeToString())

    async def _watch(self, context: Context, data: bytes) -> None:
        service = parse(pb.HealthCheckRequest, data).service
        await self._limit.serve(lambda: self._stream_status(context, service))

    async def _stream_status(self, context: Context, service: str) -> None:
        """Stream the current status and each change, coalescing rapid ones."""
        changed = asyncio.Event()
        self._watchers.add(changed)
        shown = None
        try:
            while True:
                changed.clear()
                # Unlike Check, Watch waits for an unknown service to appear.
                status = self._statuses.get(service, pb.HealthCheckResponse.SERVICE_UNKNOWN)
                if status != shown:
                    shown = status
                    await self._calls.write(
                        context, pb.HealthCheckResponse(status=status).SerializeToString()
                    )
                await changed.wait()
        finally:
            self._watchers.discard(changed)
