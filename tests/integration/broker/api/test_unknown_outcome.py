"""The leader is lost while FailJob settles a job that another node dispatched."""

import asyncio

import pytest

from tests.integration.broker.engine.harness import Engine, FakePeer
from tq.broker.admission.limits import Admission, Limits
from tq.broker.auth.permissions import OpenAccess, Principal
from tq.broker.metrics.request_counters import RequestCounters
from tq.broker.service import Caller, Service
from tq.broker.stackduck.grpc.completion import JobFinisher
from tq.broker.stackduck.grpc.leases import LeaseTable
from tq.errors import OutcomeUnknown, TqError
from tq.messages import Claim, GetTask, Register, Reply, Request, Settle
from tq.model.ids import new_id
from tq.model.task import Cause, TaskSpec, TaskView


@pytest.mark.parametrize(("runs_again", "status"), [(False, "failed"), (True, "in_progress")])
async def test_failure_is_resent_but_never_applied_to_the_next_attempt(
    engine: Engine, runs_again: bool, status: str
) -> None:
    holder, losses = FakePeer(), [OutcomeUnknown("the leader is gone")]

    class Lossy(Service):
        async def call(self, caller: Caller, request: Request) -> Reply:
            if not (isinstance(request, Settle) and losses):
                return await super().call(caller, request)
            if runs_again:
                released = request.items[0]._replace(cause=Cause.RELEASED, delay_ms=0)
                await engine.call(Settle((released,)))
                await engine.call(Claim(1), holder)
            raise losses.pop()

    [job_id] = await engine.submit(TaskSpec(new_id(), "echo", b"{}", queue="stackduck"))
    await engine.call(Register(new_id(), "w", ("stackduck",), ("echo",), 0), holder)
    await engine.call(Claim(1), holder)
    service = Lossy(engine.backend, OpenAccess(), Admission(Limits()), RequestCounters(), engine.fatal.append)
    verdict: asyncio.Future[Principal | TqError] = asyncio.Future()
    service.authenticate("", verdict.set_result, "")
    principal = await verdict
    assert isinstance(principal, Principal)
    done: asyncio.Future[bool | Exception] = asyncio.Future()

    JobFinisher(service, LeaseTable()).fail(Caller(FakePeer(), principal, ""), job_id, "no", done.set_result)

    assert await done is True
    view = await engine.call(GetTask(job_id))
    assert isinstance(view, TaskView)
    assert view.status == status
