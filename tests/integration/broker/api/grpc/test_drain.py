"""Draining a worker that uses the gRPC Work stream."""

from __future__ import annotations

import pytest

from tests.integration.broker.api.grpc.serving import serving
from tq.messages import Drained, DrainWorker
from tq.proto import taskqueue_pb2 as pb

pytestmark = pytest.mark.usefixtures("runtime")


async def test_drained_worker_is_notified_and_gets_no_more_tasks() -> None:
    async with serving() as here:
        worker = await here.client.worker("echo", capacity=2)
        running = await here.client.submit()
        delivery = await worker.delivery()

        assert isinstance(await here.engine.call(DrainWorker("w1")), Drained)
        await worker.until(lambda: worker.drains)
        waiting = await here.client.submit()
        await worker.settle(delivery, result=b"done")

        assert worker.drains[0].reason
        assert (await here.client.status(running)).status == pb.TASK_STATUS_COMPLETED
        assert (await here.client.status(waiting)).status == pb.TASK_STATUS_PENDING
        await worker.send(deregister=True)
