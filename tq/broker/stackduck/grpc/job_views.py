"""Tasks as the jobs that StackDuck's clients see when they are given one."""

from __future__ import annotations

from functools import partial
from typing import NamedTuple

from tq.broker.parser_process import Offload, takes_long
from tq.broker.service import Caller, Service
from tq.broker.stackduck.grpc.claim_session import Taker
from tq.broker.stackduck.grpc.leases import Held
from tq.broker.stackduck.model.jobs import Job, delay_of, job_of, retried, was_tried
from tq.broker.stackduck.model.payloads import Normal
from tq.errors import TqError
from tq.messages import Delivery, GetTask, Settle, SettleItem
from tq.proto import stackduck_pb2 as pb
from tq.task import Cause, TaskView

_LOOK = frozenset({GetTask})


class Picture(NamedTuple):
    """was_tried: somebody had the job before, and did not just hand it back unseen."""

    job: Job
    was_tried: bool


class Pictures:
    """Makes them."""

    def __init__(self, service: Service, offload: Offload) -> None:
        self._service = service
        self._offload = offload

    async def take(self, caller: Caller, task: Delivery) -> Picture | None:
        """The job in this delivery; None for a task of another client whose payload no job can have, which is set aside.

        Raises BrokerUnavailable when its payload could not be read.
        """
        try:
            if type(task.payload) is not Normal and takes_long(task.payload):
                job = await self._offload.run(partial(job_of, task))
            else:
                job = job_of(task)
        except ValueError:
            text = "the payload is not JSON, and StackDuck's jobs have no other"
            settle = Settle((SettleItem(task.task_id, task.token, Cause.FATAL, b"", text),))
            self._service.handle(caller, settle, lambda _: None)
            return None
        if task.attempt == 1:
            return Picture(job, False)
        try:
            view = await self._service.call(caller._replace(also=_LOOK), GetTask(task.task_id))
        except TqError:
            # The look-up failed: the job goes out with what the delivery says.
            return Picture(job._replace(retry_count=min(task.attempt - 1, task.max_retries)), True)
        assert isinstance(view, TaskView)
        return Picture(retried(job, view), was_tried(view))


def held_by(taker: Taker, task: Delivery, job: Job) -> Held:
    return Held(taker, task.token, job.retry_count, task.max_retries, delay_of(task))


def message_of(job: Job) -> pb.GrpcJob:
    return pb.GrpcJob(**job._asdict())
