"""JSON that is slow to parse goes to a subprocess, so it does not block other clients."""

import asyncio
import gc
import json
from collections.abc import Callable
from typing import Any

import grpc
import pytest

from tests.integration.broker.api.grpc import serving as grpc_serving
from tests.integration.broker.api.grpc.stackduck_calls import dequeue, enqueue
from tests.integration.broker.api.rest.serving import JSON, TASKS, scripted
from tq.broker.api.grpc import server
from tq.broker.api.parser_process import PARTS_MAX, ParserProcess
from tq.broker.auth.rate_limit import RateLimiter
from tq.errors import BrokerUnavailable
from tq.messages import Submit
from tq.proto import stackduck_pb2 as duck

DENSE = [{"b": 1, "a": 2}] * PARTS_MAX


@pytest.fixture
def loop_kind():
    return "grpc"


class Gate:
    """Blocks work for the parser process until `open` is set."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.reached, self.open = asyncio.Event(), asyncio.Event()
        run_at_once = ParserProcess.run

        async def held(offload: ParserProcess, function: Callable[[], Any], *namespace: str) -> Any:
            self.reached.set()
            await self.open.wait()
            return await run_at_once(offload, function, *namespace)

        monkeypatch.setattr(ParserProcess, "run", held)


async def test_rest_serves_others_while_a_submit_is_parsed(monkeypatch: pytest.MonkeyPatch) -> None:
    gate = Gate(monkeypatch)
    async with scripted() as rest:
        body = json.dumps({"task_type": "t", "payload_json": DENSE})
        submitting = asyncio.create_task(rest.http.post(TASKS, content=body, headers=JSON))
        await gate.reached.wait()
        assert (await rest.http.get("/api/v1/stats")).status_code == 200
        gate.open.set()

        assert (await submitting).status_code == 201
        submits = [request for request in rest.backend.seen if isinstance(request, Submit)]
        assert json.loads(submits[0].tasks[0].payload) == DENSE


@pytest.mark.parametrize("path", ["", "/batch"])
async def test_rest_names_the_invalid_field(path: str) -> None:
    async with scripted() as rest:
        task = {"task_type": "t", "payload_json": DENSE, "priority": 256}
        answer = await rest.http.post(TASKS + path, json={"tasks": [task]} if path else task)

        assert answer.status_code == 400
        assert ("tasks[0].priority: " if path else "priority: ") in answer.json()["error"]


async def test_stackduck_serves_others_while_a_job_is_parsed(monkeypatch: pytest.MonkeyPatch) -> None:
    gate = Gate(monkeypatch)
    async with grpc_serving.serving() as api:
        enqueuing = asyncio.create_task(enqueue(api, job_type="dense", payload=json.dumps(DENSE)))
        await gate.reached.wait()
        await enqueue(api)
        gate.open.set()
        await enqueuing

        gate.open.clear()
        gate.reached.clear()
        dequeuing = asyncio.create_task(dequeue(api, "dense"))
        await gate.reached.wait()
        assert await dequeue(api) is not None
        gate.open.set()
        job = await dequeuing
        assert job is not None
        assert job.payload == json.dumps(DENSE, sort_keys=True, separators=(",", ":"))


async def test_job_is_requeued_when_the_parser_process_dies(monkeypatch: pytest.MonkeyPatch) -> None:
    run_as_usual = ParserProcess.run

    async def died(offload: ParserProcess, function: Callable[[], Any]) -> Any:
        monkeypatch.setattr(ParserProcess, "run", run_as_usual)
        raise BrokerUnavailable("it died")

    async with grpc_serving.serving() as api:
        job_id = await enqueue(api, payload=json.dumps(DENSE))
        monkeypatch.setattr(ParserProcess, "run", died)
        answer = await api.client.duck(duck.DequeueJobRequest(queue_name="mail", worker_id="w"))
        assert (answer.success, answer.error_message) == (False, "it died")
        job = await dequeue(api)
        assert job is not None and job.id == job_id


async def test_rate_limited_request_is_not_parsed(monkeypatch: pytest.MonkeyPatch) -> None:
    async with scripted(rates=RateLimiter(lambda: 0, per_address=1)) as rest:
        assert (await rest.http.get("/api/v1/stats")).status_code == 200
        monkeypatch.setattr(ParserProcess, "run", None)
        answer = await rest.http.post(TASKS, json={"task_type": "t", "payload_json": DENSE})
        assert answer.status_code == 429


async def test_stackduck_rejects_invalid_json() -> None:
    async with grpc_serving.serving() as api:
        refusal = await grpc_serving.refused(enqueue(api, payload=json.dumps(DENSE)[:-1]))
        assert refusal.code() is grpc.StatusCode.INVALID_ARGUMENT
        assert str(refusal.details()).startswith("Invalid JSON payload: ")


async def test_rejected_calls_are_freed_without_garbage_collection(monkeypatch: pytest.MonkeyPatch) -> None:
    """A call kept alive by a reference cycle holds its payload and one of the connection's streams."""
    monkeypatch.setattr(server, "STREAMS_PER_CONNECTION_MAX", 4)

    gc.disable()
    try:
        async with grpc_serving.serving() as api:
            for _ in range(12):
                refusal = await grpc_serving.refused(enqueue(api, payload=json.dumps(DENSE)[:-1]))
                assert refusal.code() is grpc.StatusCode.INVALID_ARGUMENT
    finally:
        gc.enable()
