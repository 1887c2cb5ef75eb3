"""Writes the rows of calls that need time to pass, a running child or a large result.

Each caller is named after its state, and the ids of its child and compensation begin with that name.
"""

from pathlib import Path
from typing import Any

from msgpack import packb

from tests.integration.compatibility.broker import RECORDED_AT_MS, named_id, serving
from tests.support.waiting import async_wait_until
from tq import AsyncClient, Cause, State, messages
from tq.broker.machine.workflows.finishing import FINISH_MS
from tq.clock import ManualClock
from tq.messages.workflows import AS_ARGUMENT, CALL, GROUP, SIGNAL, SLEEP
from tq.model.limits import HEARTBEAT_MS_MAX
from tq.model.task import TaskSpec
from tq.workflows.tree import Call, Composite, Node, plan, plan_compensation

CALLS = "calls"
INTERRUPTED = ("continued", "timed", "stopping")
"""The callers whose children have not ended in their time, or will not."""
PAGE, PAGES = "x" * 3 * 1024 * 1024, 3
UNREADABLE = "the signal does not suit its type"


class Worker:
    """A session that takes tasks only on request."""

    def __init__(self, client: AsyncClient) -> None:
        self.client = client

    async def register(self, code: str, queue: str = "default") -> None:
        session = messages.Register(named_id("code", code), code, (queue,), ("run",), 0, code=code)
        await self.client.call(
            session._replace(heartbeat_ms=HEARTBEAT_MS_MAX, parks_on_deploys=True, loads_results=True)
        )

    async def claim(self) -> messages.Delivery:
        async def take() -> tuple[messages.Delivery, ...]:
            return (await self.client.call(messages.Claim(1))).tasks

        return (await async_wait_until(take))[0]

    async def start(self, name: str) -> messages.Delivery:
        await self.client.call(messages.Submit((TaskSpec(named_id(name, ""), "run", max_retries=0),)))
        return await self.claim()

    async def settle(self, task: messages.Delivery, cause: Cause = Cause.SNOOZED, **outcome: Any) -> None:
        await self.client.call(
            messages.Settle((messages.SettleItem(task.task_id, task.token, cause, delay_ms=0, **outcome),))
        )

    async def pay(self, task: messages.Delivery, name: str, child: Node, timeout_ms: int = -1) -> None:
        undo = Call(TaskSpec(named_id(name, "undo"), "run", packb([[], {}]), "undo"), AS_ARGUMENT)
        (part,) = plan(child, bytes, step(task, "pay"))
        compensation = plan_compensation(undo, bytes, child)
        await self.client.call(part._replace(timeout_ms=timeout_ms, compensation=compensation))

    async def start_paying(
        self, name: str, timeout_ms: int = -1
    ) -> tuple[messages.Delivery, messages.Delivery]:
        """Return a caller and its child, which both run."""
        task = await self.start(name)
        await self.pay(task, name, Call(TaskSpec(named_id(name, "pay"), "run")), timeout_ms)
        return task, await self.claim()

    async def stop_paying(self, task: messages.Delivery) -> None:
        await self.client.call(
            messages.AwaitStep(step(task, "pay"), CALL, position=1, is_cancelled=True, stops_child=True)
        )

    async def continue_as_new(self, task: messages.Delivery) -> None:
        await self.client.call(messages.SaveStep(step(task, "continue"), continues=True))
        await self.settle(task)

    async def suspend(self, task: messages.Delivery) -> None:
        await self.client.call(messages.AwaitStep(step(task, "go on"), SIGNAL))
        await self.settle(task)


def step(task: messages.Delivery, name: str) -> messages.StepRef:
    return messages.StepRef(task.task_id, task.token, name)


async def write_calls(directory: Path) -> None:
    clock = ManualClock(RECORDED_AT_MS - FINISH_MS)
    async with serving(directory, clock) as at, AsyncClient(at["tcp"]) as client:
        worker = Worker(client)
        await worker.register("first")
        await write_large_result(worker)

        task = await worker.start("asleep")
        await client.call(messages.AwaitStep(step(task, "again"), SLEEP, 3_600_000, UNREADABLE))
        await worker.settle(task)

        timed, _ = await worker.start_paying("timed", timeout_ms=FINISH_MS)
        task, child = await worker.start_paying("continued")
        await worker.stop_paying(task)
        await worker.continue_as_new(task)
        clock.advance(FINISH_MS)
        await client.call(messages.AwaitStep(step(timed, "pay"), CALL))
        await worker.settle(timed)
        await worker.settle(child, Cause.DONE)  # too late
        await worker.suspend(await worker.claim())

        task, _ = await worker.start_paying("stopping")
        await worker.stop_paying(task)
        await worker.suspend(task)
        assert (await client.call(messages.GetTask(named_id("stopping", "pay")))).state == State.IN_PROGRESS

        async with AsyncClient(at["tcp"]) as other:
            await write_deployed(worker, Worker(other))


async def write_large_result(worker: Worker) -> None:
    """Leave a compensation whose input is a reference to a group that has outlived its caller."""
    task = await worker.start("large")
    members = tuple(Call(TaskSpec(named_id("page", str(number)), "run")) for number in range(PAGES))
    await worker.pay(task, "large", Composite(GROUP, members, task_id=named_id("large", "pay")))
    for _ in members:
        await worker.settle(await worker.claim(), Cause.DONE, result=packb(PAGE))
    await worker.stop_paying(task)
    await worker.continue_as_new(task)
    await worker.settle(await worker.claim(), Cause.DONE)
    await worker.client.call(messages.ForgetMany((task.task_id,)))


async def write_deployed(first: Worker, second: Worker) -> None:
    """Leave a task with a compensation, which has since saved a step under other code."""
    task = await first.start("deployed")
    (undo,) = plan(
        Call(TaskSpec(named_id("deployed", "undo"), "run", queue="never")), bytes, step(task, "undo")
    )
    await first.client.call(undo._replace(is_compensation=True))
    await first.settle(task, Cause.RELEASED)
    await second.register("second")
    task = await second.claim()
    await second.client.call(messages.SaveStep(step(task, "more")))
    await second.suspend(task)
