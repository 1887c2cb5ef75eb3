"""Keeps long runs open through their waits under `tq_app`, so that a loop's cost is linear there too.

The broker suspends such a task as usual. If the same drain claims it again, its run continues under the new
lease. Each run ends once its history has doubled, so that replays still test the code.
"""

import asyncio
import sys
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from typing import Any

from tq.app.running import LONG_HISTORY_STEPS, RunningTask
from tq.app.tasks.definition import Definition
from tq.client.aio.client import AsyncClient
from tq.messages import AwaitStep, Delivery, HoldWait, Step
from tq.messages.workflows import DONE, WAITING
from tq.model.task import Cause
from tq.worker.results import AttemptResult

BLOCKING_RUNS_MAX = 3
"""The most warm runs of `def` tasks under `tq_app`. Each takes part of the stack, or one of few threads."""

type Block = Callable[[Future[bool]], bool]
"""A function that waits for a future in a sync handler, while the drain goes on."""


class KeptRun:
    """Keeps one run open through its waits under `tq_app`. Implements `Warmth`."""

    duration_ms = sys.maxsize
    is_declared = has_real_clock = False

    def __init__(self, context: RunningTask, definition: Definition, block: Block) -> None:
        self.context = context
        self.definition = definition
        self.is_waiting = False
        self._block = block
        self._steps_max = 2 * context.delivery.saved_steps
        self._paused: Future[None] = Future()
        self._resumed: Future[bool] = Future()
        self._invocation: asyncio.Task[AttemptResult]

    def begin(self, hold: HoldWait, steps: int) -> bool:
        context = self.context
        needs_its_lease = context.has_read_token or context.steps.has_emitted
        # Other handlers may run on top of this one, and would see its exception as their own.
        shares_exception = not self.definition.is_coroutine and sys.exception() is not None
        return steps < self._steps_max and not (needs_its_lease or shares_exception or context.cancelled)

    def send(self, hold: HoldWait, client: Any) -> Any:
        self._resumed = Future()
        self._paused.set_result(None)
        if isinstance(client, AsyncClient):
            return self._asend(hold, client)
        return client.call(self._asking(hold)) if self._block(self._resumed) else _reply(hold, WAITING)

    async def _asend(self, hold: HoldWait, client: AsyncClient) -> object:
        if not await asyncio.shield(asyncio.wrap_future(self._resumed)):
            return _reply(hold, WAITING)
        return _reply(hold, DONE) if hold.is_for_any else await client.call(self._asking(hold))

    def _asking(self, hold: HoldWait) -> AwaitStep:
        return AwaitStep(hold.step._replace(token=self.context.delivery.token), hold.kind)

    def end(self, *, has_outcome: bool) -> None:
        """Do nothing, because `tq_app` enforces no timeout."""

    def interrupt(self) -> None:
        """Do nothing. The broker has suspended the task, so the branch stops as one that a wait cuts off."""

    async def start(self, invocation: Coroutine[Any, Any, AttemptResult]) -> AttemptResult | None:
        """Return the run's result, or None once it waits."""
        self._invocation = asyncio.create_task(invocation)
        return await self._until_paused()

    async def resume(self, delivery: Delivery) -> AttemptResult | None:
        """Like `start`, for the next lease of a run that waits."""
        self.context.delivery = delivery
        self.context.begin()
        self._paused = Future()
        self._resumed.set_result(True)
        return await self._until_paused()

    async def close(self) -> None:
        """End a run that waits. Its task is suspended already."""
        self._resumed.set_result(False)
        await self._invocation
        self.context.warmth = None

    def can_resume(self, definition: Definition, delivery: Delivery) -> bool:
        last = self.context.delivery
        is_same_try = (delivery.attempt, delivery.restarts) == (last.attempt, last.restarts)
        is_intact = not (self._invocation.done() or self.context.cancelled)
        return is_same_try and is_intact and definition.function is self.definition.function

    async def _until_paused(self) -> AttemptResult | None:
        paused = asyncio.wrap_future(self._paused)
        await asyncio.wait((self._invocation, paused), return_when=asyncio.FIRST_COMPLETED)
        return None if paused.done() else self._invocation.result()


class KeptRuns:
    """The warm runs that wait during one drain. Those of `def` tasks can continue only last in, first out."""

    def __init__(self, block: Block, owners: dict[bytes, KeptRuns]) -> None:
        """Start without runs.

        owners: by task id, the drain that ran it last. A task that waits for a result drains too.
        """
        self._block = block
        self._owners = owners
        self._waiting: dict[bytes, KeptRun] = {}

    def __bool__(self) -> bool:
        return bool(self._waiting)

    async def resume(
        self, definition: Definition, delivery: Delivery
    ) -> tuple[RunningTask, AttemptResult] | None:
        """Continue the task's run if it waits here. Return its context, and the result of this lease."""
        is_latest = self._owners.pop(delivery.task_id, None) is self
        if (run := self._waiting.get(delivery.task_id)) is None:
            return None
        await self._close_above(run)
        del self._waiting[delivery.task_id]
        if is_latest and run.can_resume(definition, delivery):
            return run.context, self._keep(run, await run.resume(delivery))
        await run.close()
        return None

    async def start(
        self,
        context: RunningTask,
        definition: Definition,
        invocation: Coroutine[Any, Any, AttemptResult],
        *,
        has_middleware: bool,
    ) -> AttemptResult:
        """Begin a run, and return the result of its first lease. A separate asyncio task isolates it."""
        blocking = [run for run in self._waiting.values() if not run.definition.is_coroutine]
        if has_middleware and not definition.is_coroutine:  # it may keep its state in the shared thread
            await self._close(blocking)
        has_room = definition.is_coroutine or len(blocking) < BLOCKING_RUNS_MAX
        if context.delivery.saved_steps < LONG_HISTORY_STEPS or definition._warm_ms == 0 or not has_room:
            return await asyncio.create_task(invocation)
        run = context.warmth = KeptRun(context, definition, self._block)
        return self._keep(run, await run.start(invocation))

    async def close(self) -> None:
        await self._close(list(self._waiting.values()))

    def _keep(self, run: KeptRun, result: AttemptResult | None) -> AttemptResult:
        if result is not None:
            run.context.warmth = None
            return result
        self._waiting[run.context.delivery.task_id] = run
        self._owners[run.context.delivery.task_id] = self
        return AttemptResult(Cause.SNOOZED, delay_ms=0)

    async def _close_above(self, run: KeptRun) -> None:
        if not run.definition.is_coroutine:
            runs = list(self._waiting.values())
            await self._close(
                [each for each in runs[runs.index(run) + 1 :] if not each.definition.is_coroutine]
            )

    async def _close(self, runs: list[KeptRun]) -> None:
        for run in reversed(runs):
            del self._waiting[run.context.delivery.task_id]
            self._owners.pop(run.context.delivery.task_id, None)
            await run.close()


def _reply(hold: HoldWait, state: int) -> Step:
    return Step(hold.kind, hold.step.name, hold.step.occurrence, state)
