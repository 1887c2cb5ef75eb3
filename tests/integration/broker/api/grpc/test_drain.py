"""Draining a worker that uses the gRPC Work stream."""

from tests.integration.broker.api.grpc.serving import serving
from tq.messages import Drained, DrainWorker
from tq.proto import taskqueue_pb2 as pb


async def test_drained_worker_is_notified_and_gets_no_more_tasks() -> None:
    async with serving() as api:
        worker = await api.client.worker("echo", capacity=2)
        running = await api.client.submit()
        delivery = await worker.delivery()

        assert isinstance(await api.engine.call(DrainWorker("w1")), Drained)
        await worker.until(lambda: worker.drains)
        waiting = await api.client.submit()
        await worker.settle(delivery, result=b"done")

        assert worker.drains[0].reason
        assert (await api.client.status(running)).status == pb.TASK_STATUS_COMPLETED
        assert (await api.client.status(waiting)).status == pb.TASK_STATUS_PENDING
        await worker.send(deregister=True)
