"""One broker on each backend, for behaviour that StackDuck clients must see on all of them."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, cast

import pytest

from tests.integration.broker.api.grpc.serving import Serving, serving
from tests.system.broker.stackduck.serving import Broker, Servers, deployed
from tq.broker.stackduck.backend.intervals import Intervals
from tq.proto import stackduck_pb2 as duck

ON_EACH_BACKEND = pytest.mark.parametrize("backend", ["native", "redis", "postgres"])


class _NativeBroker(Broker):
    """Its clock is manual, and advances by a second whenever a dequeue finds nothing."""

    def __init__(self, api: Serving) -> None:
        super().__init__(cast(Any, api.engine.backend), api.service, api.server, api.client.channel, [])
        self._api = api

    async def dequeue(self, job_type: str = "mail") -> duck.GrpcJob | None:
        job = await super().dequeue(job_type)
        if job is None:
            await self._api.pass_time(1_000)
        return job


@asynccontextmanager
async def broker_on(
    backend: str, servers: Servers, *, has_strict_retries: bool = False
) -> AsyncIterator[Broker]:
    if backend == "native":
        async with serving(has_strict_retries=has_strict_retries) as api:
            yield _NativeBroker(api)
    else:
        async with deployed(servers, with_redis=backend == "redis") as deployment:
            yield await deployment.broker(Intervals(), has_strict_retries=has_strict_retries)


async def dead_letter(broker: Broker, error: str = "bad", job_type: str = "mail", **fields: Any) -> str:
    """Enqueue a job without retries, fail it and return its id."""
    job_id = await broker.enqueue(job_type=job_type, **fields)
    assert (await broker.dequeued(job_type)).id == job_id
    assert await broker.fail(job_id, error)
    return job_id
