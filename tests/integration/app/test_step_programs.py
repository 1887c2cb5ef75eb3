"""For random programs, suspensions and crashes between steps do not change the side effects.

The reference is the same program in one uninterrupted run, on a context that only calls functions. The fate
of an effect depends on how many came before it, so a step that runs twice changes everything after it.
"""

import asyncio
import random
from contextlib import suppress

import pytest

from tq import current
from tq.app.control import Stopped

PROGRAMS_PER_SEED = 12
NAMES = "abc"


class Refused(Exception):
    pass


def generate(rng, depth=3, *, is_nested=False):
    kinds = ["step"] * 4 + ["sleep"] + ([] if is_nested else ["signal"])
    kinds += ["try", "try", "loop", "retry", "nest", "finally"] if depth else []
    block = []
    for kind in rng.choices(kinds, k=rng.randint(1, 3)):
        count = {"try": 2, "finally": 2, "loop": 1, "retry": 1, "nest": 1}.get(kind, 0)
        blocks = [generate(rng, depth - 1, is_nested=is_nested or kind == "nest") for _ in range(count)]
        block.append((kind, rng.choice(NAMES), *blocks))
    return block


class World:
    def __init__(self, seed):
        self.effects = []
        self._rng = random.Random(seed)

    def act(self, name, seen):
        self.effects.append((name, seen))
        if error := self._rng.choice([None, None, None, Refused, KeyError]):
            raise error(len(self.effects))
        return len(self.effects)


class Uninterrupted:
    async def astep(self, name, function, *args):
        value = function(*args)
        return await value if asyncio.iscoroutine(value) else value

    async def asleep(self, name, duration):
        pass

    async def await_signal(self, name, timeout):
        raise TimeoutError


class Blocking:
    """Gives the blocking calls the async names, so that one interpreter serves both. Nothing yields."""

    def __init__(self, ctx):
        self._ctx = ctx

    async def astep(self, name, function, *args):
        return self._ctx.step(name, lambda: complete(Uninterrupted().astep(name, function, *args)))

    async def asleep(self, name, duration):
        self._ctx.sleep(name, duration)

    async def await_signal(self, name, timeout):
        self._ctx.wait_for_signal(name, timeout)


def complete(coroutine):
    try:
        coroutine.send(None)
    except StopIteration as finished:
        return finished.value
    raise AssertionError("it yielded")


class Interpreter:
    """`seen` sums up the results and exceptions so far, and is passed to each effect."""

    def __init__(self, ctx, world, maybe_crash=lambda: None):
        self._ctx, self._world, self._maybe_crash = ctx, world, maybe_crash

    async def main(self, program):
        seen = 0
        for statement in program:
            seen = await self._try([statement], [("step", "report")], seen, Exception)
        return seen

    async def _try(self, body, handler, seen, caught):
        try:
            return await self._run(body, seen)
        except caught as error:
            seen += error.args[0]
        try:
            return await self._run(handler, seen)
        except caught as error:
            return seen - error.args[0]

    async def _run(self, block, seen):
        for kind, name, *blocks in block:
            seen = await self._statement(kind, name, blocks, seen)
        return seen

    async def _statement(self, kind, name, blocks, seen):
        ctx = self._ctx
        match kind:
            case "step":
                seen += await ctx.astep(name, self._world.act, name, seen)
                self._maybe_crash()
            case "nest":
                seen = await ctx.astep(name, self._run, blocks[0], seen)
            case "sleep":
                await ctx.asleep(name, 1)
            case "signal":
                with suppress(TimeoutError):
                    await ctx.await_signal(name, 1)
            case "try":
                seen = await self._try(*blocks, seen, Refused)
            case "finally":
                try:
                    seen = await self._run(blocks[0], seen)
                finally:
                    await self._run(blocks[1], 0)
            case "loop":
                for _ in range(1 + seen % 2):
                    seen = await self._run(blocks[0], seen)
            case "retry":
                for _ in range(3):
                    with suppress(Refused, KeyError):
                        return await self._run(blocks[0], seen)
        return seen


@pytest.mark.parametrize("seed", range(4))
def test_interruptions_do_not_change_the_side_effects(tq_app, app, warnings, seed):
    rng = random.Random(seed)

    def maybe_crash():
        if rng.random() < 0.08:
            current().mark_stopped("crashed")  # so that `finally` blocks start no step either
            raise Stopped

    @app.task(max_retries=0)
    def blocking():
        return complete(Interpreter(Blocking(current()), world, maybe_crash).main(program))

    @app.task(max_retries=0)
    async def concurrent():
        return await Interpreter(current(), world, maybe_crash).main(program)

    for number in range(PROGRAMS_PER_SEED):
        program, expected, world = generate(rng), World(number), World(number)
        result = complete(Interpreter(Uninterrupted(), expected).main(program))

        assert tq_app.finish((blocking if number % 2 else concurrent).send()) == result, program
        assert world.effects == expected.effects, program
    assert warnings() == []
