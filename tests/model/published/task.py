"""Runs a program as a blocking or an async task, and tells the judge how far it has come."""

import asyncio
from contextlib import suppress

from tests.model.published.programs import CAUGHT, COUNT, FLAKY, GATHER, GUARD, LOSER, PUBLISH, SLEEP
from tq import Retry, Suspended, current
from tq.app.running import RUNNING
from tq.app.steps.run.operations import complete

FIRST, SECOND = "first", "second"
"""The releases. Each publishes its own name, so a deploy adds one publish and removes another."""


def register(app):
    """Return the task for each value of `Program.is_blocking`."""
    options = {"max_retries": 50, "retry": Retry("fixed", base=0.002, jitter=0)}

    @app.task(name="blocking", **options)
    def blocking(turn, done):
        return complete(Run(done).round(turn))

    @app.task(name="concurrent", **options)
    async def concurrent(turn, done):
        return await Run(done).round(turn)

    return {True: blocking, False: concurrent}


class Run:
    def __init__(self, done):
        self._ctx = current()
        self._world = RUNNING.get()
        self._judge = self._world.conversation.judge
        self._program = self._judge.program
        self._done = done

    async def round(self, turn):
        self._ctx.publish(self._world.release, 1)
        await self._block(self._program.rounds[turn])
        if turn + 1 < len(self._program.rounds):
            await self._operate("continue_as_new", turn + 1, self._done)
        return self._world.release

    async def _operate(self, method, *args):
        if self._program.is_blocking:
            return getattr(self._ctx, method)(*args)
        return await getattr(self._ctx, f"a{method}")(*args)

    async def _block(self, statements):
        for each in statements:
            if each.kind == PUBLISH:
                self._ctx.publish(each.name, each.number)
            elif each.kind == GATHER:
                await asyncio.gather(*map(self._block, each.blocks))
            elif each.kind == GUARD:
                await self._guard(each)
            elif each.kind == LOSER:
                await self._race(each)
            elif each.kind == SLEEP:
                await self._operate("sleep", f"s{each.number}", each.number % 3 / 50)
                self._judge.on_saved(each.name, each.after)
            else:
                with suppress(LookupError):
                    await self._step(each)

    async def _guard(self, statement):
        try:
            await self._block(statement.blocks[0])
        except Suspended:
            if self._ctx.suspension is not None:
                self._ctx.publish("after a wait", 1)
            raise

    async def _step(self, statement):
        def work():
            return complete(self._work(statement)) if self._program.is_blocking else self._work(statement)

        await self._operate("step", f"s{statement.number}", work)
        self._judge.on_saved(statement.name, statement.after)
        if statement.kind == COUNT:
            self._done += 1
            self._ctx.publish("done", self._done)
            self._judge.on_saved("done", self._done)

    async def _work(self, statement):
        if not self._world.has_crashed:
            self._judge.on_step_called(statement)
        for block in statement.blocks:
            await self._block(block)
        await self._world.work("x" * statement.number, is_flaky=statement.kind == FLAKY)
        if statement.kind == CAUGHT:
            raise LookupError

    async def _race(self, statement):
        async def lose():
            self._judge.on_loser_called(statement)
            self._ctx.publish(statement.name, statement.number)
            await asyncio.sleep(1)

        loser = asyncio.create_task(self._ctx.astep(f"loser{statement.number}", lose))
        if self._ctx.attempt > 1:  # a loser that has no saved cancellation counts only if the run begins it
            await asyncio.sleep(0)
        await self._ctx.astep(f"winner{statement.number}", asyncio.sleep, 0.05)
        loser.cancel()
        await asyncio.wait([loser])
        if self._judge.excuses_loser(statement, self._ctx.draining):
            self._ctx.publish(statement.name, statement.number)
