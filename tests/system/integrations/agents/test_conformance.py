"""pydantic-ai's own suite for durable engines, on a real broker."""

import pytest
from pydantic_ai.durable_exec.conformance import DurableEngineSuite, EngineRun

import tq
from tests.system.integrations.agents.support import list_steps, saved_names
from tq.integrations.pydantic_ai import TqDurability
from tq.messages.workflows import DONE, SaveStep, StepRef


class Engine:
    """The task waits for ever after each run of the agent, and a signal makes it run from the top."""

    name = "tq"

    def __init__(self, tq_app):
        self._tq_app, self._app = tq_app, tq.App()
        self._agent = self._prompt = self._output = None
        self._kept = []

        @self._app.task
        async def run_agent():
            ctx = tq.current()
            if self._kept:
                await self._copy_steps(ctx._running.delivery)
                raise tq.Snooze(0)
            try:
                self._output = (await self._agent.run(self._prompt)).output
            except Exception as error:  # noqa: BLE001  the suite judges it
                self._output = error
            while True:
                await ctx.await_signal("replay")

        self._task = run_agent

    def durability(self):
        return TqDurability()

    async def run(self, agent, prompt):
        self._agent, self._prompt = agent, prompt
        return await self._finish(await self._task.asend())

    async def recover(self, run, *, after=None):
        if after is None:
            handle = self._app.handle(run.id)
            await handle.asignal("replay")
        else:
            steps = list_steps(self._tq_app.client, run.id)
            results = [number for number, step in enumerate(steps) if step.state == DONE]
            self._kept = steps[: results[after - 1] + 1]
            handle = await self._task.asend()
        return await self._finish(handle)

    async def _copy_steps(self, delivery):
        while self._kept:
            step = self._kept.pop(0)
            ref = StepRef(delivery.task_id, delivery.token, step.name, step.occurrence)
            saving = SaveStep(ref, step.value, state=step.state, error=step.error, position=step.position)
            await self._app.async_client.call(saving)

    async def _finish(self, handle):
        self._output = None
        await self._tq_app.adrain(raise_on_failure=True)
        return EngineRun(handle.id, self._output, saved_names(self._tq_app.client, handle.id))


class TestTq(DurableEngineSuite):
    @pytest.fixture
    def anyio_backend(self):
        return "asyncio"

    @pytest.fixture
    async def engine(self, tq_app):
        yield Engine(tq_app)
        await tq_app.aclose()
