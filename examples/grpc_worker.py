"""A worker that uses only tq's .proto file: `python -m examples.grpc_worker HOST:PORT`.

It serves the task types `upper` and `sum`, and reconnects after a broker restart.
"""

import asyncio
import json
import os
import sys
import uuid
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import grpc

from tq.proto import taskqueue_pb2 as pb
from tq.proto import taskqueue_pb2_grpc as stubs

HANDLERS: dict[str, Callable[[bytes], bytes]] = {
    "upper": lambda data: data.upper(),
    "sum": lambda data: str(sum(json.loads(data))).encode(),
}
SESSION_ID = str(uuid.uuid4())
HEARTBEAT_S, BACK_OFF_S = 5.0, 0.2


def run(delivery: pb.Delivery) -> pb.Settlement:
    """Run one attempt. A slow handler would need its own thread."""
    settlement = pb.Settlement(task_id=delivery.task_id, token=delivery.token)
    try:
        settlement.result = HANDLERS[delivery.task_type](delivery.payload)
    except Exception as error:  # noqa: BLE001  a handler may raise anything
        settlement.cause, settlement.error = pb.Settlement.ERROR, repr(error)
    return settlement


async def send_heartbeats(call: Any) -> None:
    while True:
        await asyncio.sleep(HEARTBEAT_S)
        await call.write(pb.WorkRequest(heartbeat=pb.Heartbeat()))


async def work(channel: grpc.aio.Channel, unacknowledged: list[pb.Settlement]) -> None:
    """Serve one stream until it breaks. Unacknowledged settlements are resent on the next one."""
    call = stubs.TaskQueueStub(channel).Work()  # type: ignore[no-untyped-call]
    holds = [pb.Lease(task_id=item.task_id, token=item.token) for item in unacknowledged]
    register = pb.Register(
        session_id=SESSION_ID, worker_id=f"py-{os.getpid()}", task_types=HANDLERS, capacity=100, holds=holds
    )
    await call.write(pb.WorkRequest(register=register))
    await call.write(pb.WorkRequest(request_id=1, settlements=unacknowledged))
    heartbeats, sent, number = asyncio.ensure_future(send_heartbeats(call)), {1: list(unacknowledged)}, 1
    try:
        async for message in call:
            for answer in message.answers:
                error = answer.error
                if answer.HasField("error") and (error.outcome != "rejected" or error.code == "LEASE_LOST"):
                    return  # the request was valid, so register again and resend it
                for item in sent.pop(answer.request_id, []):
                    unacknowledged.remove(item)
            if message.deliveries:
                number += 1
                sent[number] = [run(delivery) for delivery in message.deliveries]
                unacknowledged += sent[number]
                await call.write(pb.WorkRequest(request_id=number, settlements=sent[number]))
    finally:
        heartbeats.cancel()
        call.cancel()


async def main(address: str) -> None:
    unacknowledged: list[pb.Settlement] = []
    async with grpc.aio.insecure_channel(address) as channel:
        while True:
            with suppress(grpc.aio.AioRpcError):
                await work(channel, unacknowledged)
            await asyncio.sleep(BACK_OFF_S)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
