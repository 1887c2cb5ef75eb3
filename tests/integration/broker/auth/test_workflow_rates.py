"""A workflow that arrives in one call is charged for all its tasks at once."""

import grpc
import httpx
import pytest

from tests.integration.broker.auth.api_clients import APIS, Recorder, server_parts
from tests.integration.broker.auth.keyring import key, keyring
from tq.broker.auth.rate_limit import RateLimiter
from tq.clock import ManualClock
from tq.messages import SubmitWorkflow, TaskRef, WorkflowNode
from tq.messages.workflows import Compensation
from tq.model.task import BLOCKED, TaskSpec
from tq.proto.workflows_pb2 import SubmitWorkflowRequest
from tq.proto.workflows_pb2_grpc import WorkflowsStub

MEMBERS = [{"task": {"task_type": "t"}}] * 1_199
RATE_PER_S = 100


class Accepting(Recorder):
    def handle(self, peer, request, answer):
        self.seen.append(type(request))
        answer(TaskRef(request.workflow_id, BLOCKED))


async def over_rest(address):
    async with httpx.AsyncClient(headers={"authorization": "Bearer k"}, trust_env=False, timeout=60) as http:
        response = await http.post(f"http://{address}/api/v1/workflows", json={"group": MEMBERS})
    return int(response.headers.get("retry-after", 0))


async def over_grpc(address):
    request = SubmitWorkflowRequest(workflow={"group": {"members": MEMBERS}})
    async with grpc.aio.insecure_channel(address) as channel:
        try:
            await WorkflowsStub(channel).SubmitWorkflow(request, metadata=[("authorization", "Bearer k")])
        except grpc.aio.AioRpcError as error:
            return -(-int(error.trailing_metadata()["tq-retry-after-ms"]) // 1000)
    return 0


@pytest.mark.parametrize(("api", "submit"), [("rest", over_rest), ("grpc", over_grpc)])
async def test_all_parts_pass_and_the_next_call_waits_for_them(api, submit):
    backend, access = Accepting(), keyring(key("ci", "k", rate=RATE_PER_S))
    parts = server_parts(access, backend, rates=RateLimiter(ManualClock().monotonic_ms))
    async with APIS[api].open(parts) as client:
        address = "{}:{}".format(*client.address)
        assert (await submit(address), await submit(address)) == (0, 1_200 // RATE_PER_S)
    assert backend.seen == [SubmitWorkflow] * 2


def test_a_call_is_charged_for_the_tasks_of_its_compensation():
    rates, node = RateLimiter(ManualClock().monotonic_ms), WorkflowNode(TaskSpec(bytes(16), "t"))
    request = SubmitWorkflow(bytes(16), (node,), 0, 1, compensation=Compensation((node,) * (RATE_PER_S - 1)))

    refusals = [rates.refuse(request, name="ci", rate_per_s=RATE_PER_S, address="") for _ in range(2)]

    assert [refusal is None for refusal in refusals] == [True, False]
