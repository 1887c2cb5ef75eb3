"""Completing a job whose outcome has not reached PostgreSQL yet."""

from functools import partial
from typing import cast

from tq.broker.auth.permissions import Permission, principal
from tq.broker.awaiting import awaited
from tq.broker.service import Caller, NullPeer, Service
from tq.broker.stackduck.backend.backend import CAPABILITIES
from tq.broker.stackduck.grpc.completion import JobFinisher
from tq.broker.stackduck.grpc.leases import LeaseTable
from tq.messages import SETTLED_LEASE_LOST, GetTask, Reply, Request, Settle, Settled
from tq.model.ids import new_id
from tq.model.task import IN_PROGRESS, TaskView


class Lagging:
    """A service whose job has a pending write."""

    capabilities = CAPABILITIES

    def __init__(self) -> None:
        self.asked: list[type[Request]] = []

    async def call(self, caller: Caller, request: Request) -> Reply:
        self.asked.append(type(request))
        if isinstance(request, Settle):
            return Settled(bytes([SETTLED_LEASE_LOST]))
        assert isinstance(request, GetTask), request
        return TaskView(request.task_id, "mail", "stackduck", IN_PROGRESS, "", 150, 0, 0, 0, 0, 0, 0, "")


async def test_job_completed_twice_while_postgres_returns_is_not_cancelled() -> None:
    service = Lagging()
    caller = Caller(NullPeer(), principal("tests", (Permission.ADMIN,)))

    async def complete() -> bool:
        finisher = JobFinisher(cast(Service, service), LeaseTable())
        return await awaited(partial(finisher.complete, caller, new_id(), ""))

    assert await complete()

    assert service.asked == [Settle, GetTask]
