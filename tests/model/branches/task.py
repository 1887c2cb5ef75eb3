"""Interprets a program as a Python task. `task.mjs` does the same in Node."""

import asyncio
from itertools import count

from tests.model.branches.programs import FIRST, MAX_RETRIES, Program
from tq import Retry, current

WAIT_S = 0.15
RETRY_S = 0.2
"""Long enough for a question to arrive between two attempts."""


def register(app, outside_of):
    """Return the tasks by whether they are strict.

    outside_of: takes a seed, and returns an object with the worker's `release`, `note` and `notes`.
    """

    @app.task(name="child")
    async def child():
        await current().asleep("work", WAIT_S)

    async def run(program):
        return await Interpreter(Program(**program), outside_of(program["seed"]), child).run()

    options = {"on_exhausted": "park", "max_retries": MAX_RETRIES, "retry": Retry("fixed", base=RETRY_S)}
    return {
        mode == "strict": app.task(name=mode, replay=mode, **options)(run) for mode in ("strict", "lenient")
    }


class Interpreter:
    """Runs a program once. Each kind of program has a method of its name."""

    def __init__(self, program, outside, child):
        self._program = program
        self._outside = outside
        self._child = child
        self._ctx = current()

    async def run(self):
        if self._program.has_prelude:
            await self._step("plan")
        result = await getattr(self, self._program.kind)()
        self._outside.note("result", result)
        await self._ctx.await_signal("end")  # so that the next release replays all of it
        return result

    async def background(self):
        ending, copied, is_stopped = self._program.branch_ending, [], False

        async def copy():
            for number in range(self._program.size):
                if is_stopped:
                    return
                copied.append(await self._step(f"copy {number}", number))
                self._outside.note("copied", number)
            while ending != "returns" and not is_stopped:
                await self._ctx.asleep("idle", 1 if ending == "polls" else "1h")

        branch = asyncio.create_task(self._nested(copy, self._program.nesting))
        await self._wait()
        is_stopped = True
        self._outside.note("saw", seen := len(copied))
        if ending == "cancelled":
            branch.cancel()
        else:
            await branch
        return await self._step("bill", seen)

    async def locks(self):
        program, taken = self._program, []
        lock = asyncio.Lock() if program.permits == 1 else asyncio.Semaphore(program.permits)

        async def book(number):
            fault = program.fault if number == program.culprit else ""
            self._ctx.renamed(f"book {number}", to=f"book {number}")  # its argument is a shared count
            async with lock:
                seat = await self._step(f"book {number}", len(taken), fault)
                if fault == "typo" and self._outside.release == FIRST:
                    raise NameError("the planted typo")
                await self._step(f"confirm {number}")
                taken.append(seat)

        await self._join(*(lambda number=number: book(number) for number in range(program.size)))
        return taken

    async def questions(self):
        """If the fault is "flaky", each message has a step that fails once. Otherwise the charge fails."""
        fault = self._program.fault

        async def answer():
            for number in count():
                message = await self._ctx.areceive("next", ["status", "close"])
                if message.name == "close":
                    return
                if fault == "flaky":
                    await self._step(f"answer {number}", number, fault)
                await message.areply(number)

        async def charge():
            await self._step("charge", 0, "" if fault == "flaky" else fault, 20)

        await self._join(*((charge, answer) if self._program.does_function_answer else (answer, charge)))

    async def malformed(self):
        for name in ("go", "next"):  # a deploy must not keep the signals that no release can read
            self._ctx.renamed(name, to=name)
        return await self._step("use", await self._wait())

    async def _wait(self):
        match self._program.wait:
            case "signal":
                return await self._ctx.await_signal("go", type=int)
            case "receive":
                return (await self._ctx.areceive("next", {"go": int})).value
            case "sleep":
                return await self._ctx.asleep("pause", WAIT_S)
        return await self._ctx.acall("child", self._child.s())

    async def _join(self, *branches):
        """In a TaskGroup, the function itself runs the last."""
        nesting = self._program.nesting
        if self._program.join == "gather":
            await asyncio.gather(*(self._nested(each, nesting) for each in branches))
            return
        async with asyncio.TaskGroup() as group:
            for each in branches[:-1]:
                group.create_task(self._nested(each, nesting))
            await branches[-1]()

    async def _nested(self, branch, levels):
        await (asyncio.gather(self._nested(branch, levels - 1)) if levels else branch())

    def _step(self, name, value=0, fault="", extra_ms=0):
        return self._ctx.astep(name, self._work, name, value, fault, self._program.step_ms + extra_ms)

    async def _work(self, name, value, fault, duration_ms):
        outside = self._outside
        if duration_ms:
            await asyncio.sleep(duration_ms / 1000)
        is_flaky = fault == "flaky" and name not in outside.notes()["failed"]
        if is_flaky or (fault == "broken" and outside.release == FIRST):
            outside.note("failed", name)
            raise ConnectionError(name)
        outside.note("did", name)
        return value
