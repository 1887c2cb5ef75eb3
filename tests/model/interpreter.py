"""Runs a program as a task would be written, with tq's public calls. `Reference` documents the statements."""

import asyncio
from contextlib import suppress
from typing import NamedTuple

from tests.model.programs import LOOP_TURNS, SIGNAL_NAMES, branch_label, statements
from tests.model.reference import Effect, observe
from tq import Fatal, RetryLater, Snooze, TaskFailed, current

SOON = 0.002
WAIT_SECONDS = 0.005
PACE_SECONDS = 0.003


class Refused(Exception):
    pass


class Children(NamedTuple):
    work: object
    saga: object
    undo: object
    unique_undo: object


def register(app, find_world, **options):
    """Add the tasks of the model to an App, and return the async and the blocking root.

    find_world: returns the running attempt's view of the outside world, given its program's id.
    """

    @app.task(name="work", **options)
    async def work(program_id, path, seen, emits="", failure=""):
        world = find_world(program_id)
        if failure == "flaky" and not world.has_failed(path):
            await current().aemit("void")
            await world.pause(path)
            world.record(Effect(path, seen, has_failed=True))
            raise ConnectionError
        for value in emits:
            await current().aemit(value)
            await world.pause(path + value)
        await world.pause(path)
        current().check_cancelled()  # the effect of a child that is cancelled is not its caller's to undo
        if failure != "silent":
            world.record(Effect(path, seen, has_failed=failure == "fatal"))
        if failure in ("fatal", "silent"):
            raise Fatal(path)
        return path

    @app.task(name="saga", **options)
    async def saga(program_id, path, seen):
        def book():
            find_world(program_id).record(Effect(path, seen))
            return path

        await current().acompensate("undo", undo.si(await current().astep("book", book), program_id))
        return path

    async def release(path, program_id):
        find_world(program_id).record_undo(path)

    undo = app.task(name="undo", **options)(release)
    children = Children(work, saga, undo, app.task(name="unique undo", unique="{path}", **options)(release))

    @app.task(name="root", **options)
    async def root(program_id):
        return await Interpreter(current(), find_world(program_id), children).run()

    @app.task(name="blocking root", **options)
    def blocking_root(program_id):
        return complete(Interpreter(Blocking(current()), find_world(program_id), children).run())

    return root, blocking_root


class Blocking:
    """Gives the blocking calls the async names, so that one interpreter serves both. Nothing yields."""

    def __init__(self, ctx):
        self._ctx = ctx

    async def astep(self, name, function, *args):
        return self._ctx.step(name, lambda: complete(function(*args)))

    def __getattr__(self, name):
        call = getattr(self._ctx, "wait_for_signal" if name == "await_signal" else name[1:])

        async def run(*args, **kwargs):
            return call(*args, **kwargs)

        return run


def complete(coroutine):
    try:
        coroutine.send(None)
    except StopIteration as finished:
        return finished.value
    raise AssertionError("it yielded")


class Interpreter:
    """Steps of one branch share their names, so that they are told apart by occurrence."""

    def __init__(self, ctx, world, children):
        self._ctx, self._world, self._children = ctx, world, children

    async def run(self):
        try:
            return await self._block(self._world.program.body, "", "", 0)
        except Exception as error:
            self._world.on_raise(error)
            raise

    async def _block(self, block, path, label, seen):
        for number, statement in enumerate(block):
            value = await getattr(self, statement.kind)(statement, f"{path}/{number}", label, seen)
            seen = observe(seen, value)
        return seen

    async def _act(self, path, seen, emits="", error=None, is_caught=False):
        """The function of a step. It raises `error` the first time."""
        world = self._world
        fails = error is not None and not world.has_failed(path)
        world.on_step()
        for value in ("void",) * bool(emits) if fails else emits:
            await self._ctx.aemit(value)
        if not world.program.is_blocking:
            await world.pause(path)
        world.record(Effect(path, seen, fails), is_saved_later=is_caught or not fails)
        if fails:
            raise error
        return path

    def _work(self, path, seen, emits="", failure=""):
        return self._children.work.s(self._world.program_id, path, seen, emits, failure)

    async def step(self, statement, path, label, seen):
        return await self._ctx.astep(f"{label}step", self._act, path, seen, statement.emits)

    async def flaky(self, statement, path, label, seen):
        error = {"error": ConnectionError(), "retry": RetryLater(), "snooze": Snooze(SOON)}[statement.option]
        return await self._ctx.astep(f"{label}step", self._act, path, seen, statement.emits, error)

    async def _refuse(self, path, name, seen, emits=""):
        return await self._ctx.astep(name, self._act, path, seen, emits, Refused(path), True)

    async def refused(self, statement, path, label, seen):
        try:
            return await self._refuse(path, f"{label}refused", seen, statement.emits)
        except Refused:
            return "refused"

    async def fallback(self, statement, path, label, seen):
        try:
            if statement.option == "step":
                return await self._refuse(path, f"{label}step", seen, statement.emits)
            options = {"stream": True} if statement.option == "stream" else {}
            return await self._ctx.acall(
                f"{label}call", self._work(path, seen, statement.emits, "fatal"), **options
            )
        except (Refused, TaskFailed):
            return await self._block(statement.blocks[0], f"{path}-else", label, seen)

    async def recover(self, statement, path, label, seen):
        try:
            return await self._refuse(path, f"{label}step", seen)
        except Refused as error:
            await self._ctx.astep(f"alert {path}", self._act, f"{path}-alert", seen)
            errors = {"raise": error, "retry": RetryLater(), "snooze": Snooze(SOON)}
            raise errors[statement.option]  # noqa: B904  `from` would make it easy

    async def fatal(self, statement, path, label, seen):
        async def fail():
            raise Fatal

        await self._ctx.astep(f"{label}step", fail)

    async def failed_child(self, statement, path, label, seen):
        await self._ctx.acall(f"{label}call", self._work(path, seen, failure="silent"))

    async def unsaveable(self, statement, path, label, seen):
        async def post():
            await self._act(path, seen)
            return object()

        try:
            await self._ctx.astep("post", post)
        except Exception:  # noqa: BLE001
            await self._ctx.astep("backup", self._act, f"{path}-backup", seen)

    async def stall(self, statement, path, label, seen):
        await self._ctx.astep("stalling", self._act, path, seen)
        self._world.on_stall()
        raise Snooze(SOON)

    async def emit(self, statement, path, label, seen):
        for value in statement.emits:
            if statement.option == "paced":
                await asyncio.sleep(PACE_SECONDS)
            await self._ctx.aemit(value)

    async def feed(self, statement, path, label, seen):
        queue = asyncio.Queue()

        async def produce():
            for value in statement.emits:
                queue.put_nowait(value)
                await asyncio.sleep(0.001)
            return await self._act(path, seen)

        step = asyncio.ensure_future(self._ctx.astep("step", produce))
        step.add_done_callback(queue.put_nowait)
        while (value := await queue.get()) is not step:
            await self._ctx.aemit(value)
        return await step

    async def sleep(self, statement, path, label, seen):
        """Branches can share a name only if they come to it in the same order in every run."""
        is_paced = any(each.option == "paced" for each in statements(self._world.program.body))
        await self._ctx.asleep(f"{label * is_paced}sleep", WAIT_SECONDS)

    async def signal(self, statement, path, label, seen):
        value = None
        match statement.option:
            case "select":
                return await self._ctx.aselect(f"{label}next", [label + name for name in SIGNAL_NAMES])
            case "poll":
                value = await self._ctx.apoll_signal(f"{label}b")
            case "timeout":
                with suppress(TimeoutError):
                    value = await self._ctx.await_signal(f"{label}a", WAIT_SECONDS)
            case name:
                return await self._ctx.await_signal(label + name)
        self._world.choose(path, value is not None)
        return value

    async def call(self, statement, path, label, seen):
        flow = self._work(path, seen, statement.emits, "flaky" * ("flaky" in statement.option))
        options = {"stream": True} if "stream" in statement.option else {}
        return await self._ctx.acall(f"{label}call", flow, **options)

    async def book(self, statement, path, label, seen):
        ctx, children, program_id, name = self._ctx, self._children, self._world.program_id, f"book {path}."
        match statement.option:
            case "saga":
                return await ctx.acall(name, children.saga.s(program_id, path, seen))
            case "compensate":
                return await ctx.acall(name, self._work(path, seen), compensate=children.undo.s(program_id))
            case "call":
                booking = await ctx.acall(name, self._work(path, seen))
            case _:
                booking = await ctx.astep(name, self._act, path, seen)
        undo = children.unique_undo if statement.option == "unique" else children.undo
        await ctx.acompensate(f"{label}undo", undo.si(booking, program_id))
        return booking

    async def loop(self, statement, path, label, seen):
        for turn in range(LOOP_TURNS):
            seen = await self._block(statement.blocks[0], f"{path}/{turn}", label, seen)
        return seen

    async def nest(self, statement, path, label, seen):
        async def run():
            return [path, await self._block(statement.blocks[0], path, label, seen)]

        return (await self._ctx.astep(f"{label}nest", run))[1]

    def _branches(self, statement, path, label, seen):
        return [
            self._block(block, f"{path}/{number}", branch_label(statement, label, number), seen)
            for number, block in enumerate(statement.blocks)
        ]

    async def gather(self, statement, path, label, seen):
        return await asyncio.gather(*self._branches(statement, path, label, seen))

    async def group(self, statement, path, label, seen):
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(each) for each in self._branches(statement, path, label, seen)]
        return [task.result() for task in tasks]

    async def wait(self, statement, path, label, seen):
        tasks = [asyncio.ensure_future(each) for each in self._branches(statement, path, label, seen)]
        pending, turn = tasks, 0
        while pending:
            done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            for task in sorted(done, key=tasks.index):
                result, ended = task.result(), f"{path}/ended{turn}"
                self._world.choose(ended, tasks.index(task))
                await self._ctx.astep(f"{label}ended", self._act, ended, observe(seen, result))
                turn += 1
        return [task.result() for task in tasks]

    async def race(self, statement, path, label, seen):
        tasks = [asyncio.ensure_future(each) for each in self._branches(statement, path, label, seen)]
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in tasks:
                task.cancel()
        winner = min(map(tasks.index, done))
        result = tasks[winner].result()
        self._world.choose(path, winner)
        return winner, result

    async def abort(self, statement, path, label, seen):
        (first,), others = statement.blocks
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self._refuse(f"{path}/0/0", f"{label}aborting", seen, first.emits))
                group.create_task(self._block(others, f"{path}/1", label, seen))
        except* Refused:
            if current().suspension is None:
                self._world.choose(path, 0)
        return await self._ctx.astep(f"{label}step", self._act, f"{path}/0/0-after", seen)
