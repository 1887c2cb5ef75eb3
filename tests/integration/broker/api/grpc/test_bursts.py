"""Large gRPC writes take turns at the gate, and small ones pass."""

import asyncio

from tests.integration.broker.api.grpc.serving import serving
from tests.support.waiting import async_wait_until
from tq.broker.admission import bulk_gate
from tq.broker.admission.bulk_gate import LARGE_BYTES
from tq.proto import workflows_pb2
from tq.proto.workflows_pb2_grpc import WorkflowsStub


async def test_a_small_submit_overtakes_large_submits_and_workflows(monkeypatch):
    monkeypatch.setattr(bulk_gate, "WINDOW_BYTES", LARGE_BYTES)
    payload = bytes(LARGE_BYTES)
    group = {"members": [{"task": {"task_type": "echo", "payload": payload}}]}
    async with serving() as api:
        api.engine.log.holds = True
        calls = [asyncio.ensure_future(api.client.submit(payload=payload)) for _ in range(3)]
        await async_wait_until(lambda: api.service.gate.waiting_count == 2)
        request = workflows_pb2.SubmitWorkflowRequest(workflow={"group": group})
        calls.append(WorkflowsStub(api.client.channel).SubmitWorkflow(request))
        await async_wait_until(lambda: api.service.gate.waiting_count == 3)

        calls.append(asyncio.ensure_future(api.client.submit()))
        await async_wait_until(lambda: api.engine.backend.depth == 2)

        api.engine.log.commit_held()
        await asyncio.gather(*calls)
        assert api.engine.backend.depth == 6
        assert api.service.gate.is_open
