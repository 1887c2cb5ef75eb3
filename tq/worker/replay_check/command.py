"""Runs `tq-worker --check-replay` on a broker's tasks or on saved histories."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing
from functools import partial
from pathlib import Path
from typing import NamedTuple

from tq.app.app import App
from tq.app.steps.deploys.checker import Listed
from tq.app.tasks.definition import FALLBACK_NAME
from tq.app.values.object_store import start_thread
from tq.client.aio.client import AsyncClient
from tq.errors import BadRequest, PermissionDenied
from tq.worker.replay_check import histories
from tq.worker.replay_check.dry_run import History, Remarks, check_history, check_history_sync
from tq.worker.replay_check.report import Report

REPLAYS_MAX = 16
"""Replays that run at once."""
REPLAY_SECONDS_MAX = 60.0


class CheckOptions(NamedTuple):
    """The options of `--check-replay`.

    source: a file or directory of histories, or None for the broker. save: where to save the broker's.
    queues: those that the worker would serve, if they are not the App's own.
    """

    source: Path | None = None
    save: Path | None = None
    queues: tuple[str, ...] = ()


async def check_replay(app: App, options: CheckOptions) -> Report:
    """Replay the saved histories with the App's code.

    Raises TqError or OSError if the histories cannot be read or saved.
    """
    checker = _Checker(app)
    async with app.running():
        if options.source is not None:
            for history in histories.load_all(options.source):
                await checker.start(history)
        else:
            await _check_broker(app, checker, options)
        await checker.finish()
    return checker.report


async def _check_broker(app: App, checker: _Checker, options: CheckOptions) -> None:
    if not (registry := app.registry()):
        raise BadRequest("the app has no tasks; is the module that defines them imported?")

    async def check(found: AsyncIterator[History]) -> None:
        async for history in found:
            if options.save is not None:
                histories.save(history, options.save)
            await checker.start(history)

    # The App's own client would decrypt the errors of steps, which must be saved as they are stored.
    async with AsyncClient(**app.dialing()) as client:
        for task_type in (name for name, each in registry.items() if not each.is_fallback):
            await check(histories.read_all(client, task_type))
        # A fallback gets only the tasks of the worker's queues. Those of other queues belong to other Apps.
        queues = options.queues if options.queues and FALLBACK_NAME in registry else registry.queues
        try:
            others = [each async for each in histories.find_unlisted_types(client, registry, queues)]
        except PermissionDenied:  # the key may be limited to some queues
            if FALLBACK_NAME in registry:
                raise
            others = []
        for task_type, queue in others:
            async with aclosing(histories.read_all(client, task_type, queue)) as found:
                if FALLBACK_NAME in registry:  # it runs the tasks of Django, among others
                    await check(found)
                elif await anext(found, None):
                    checker.report.note_unknown_type(task_type, queue)


class _Checker:
    def __init__(self, app: App) -> None:
        self.report = Report()
        self._app = app
        self._registry = app.registry()
        self._running: set[asyncio.Task[None]] = set()

    async def start(self, history: History) -> None:
        await self._wait_until_at_most(REPLAYS_MAX - 1)
        self._running.add(asyncio.create_task(self._check(history)))

    async def finish(self) -> None:
        await self._wait_until_at_most(0)

    async def _wait_until_at_most(self, count: int) -> None:
        while len(self._running) > count:
            done, self._running = await asyncio.wait(self._running, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                task.result()

    async def _check(self, history: History) -> None:
        definition = self._registry.find(history.delivery.task_type)
        if definition is None:
            self.report.add(
                history.delivery, [Listed("this App has no such task; give its new name aliases=")]
            )
            return
        replay: asyncio.Future[str]
        remarks: list[Remarks] = []
        if definition.lane == "async":
            replay = asyncio.create_task(check_history(self._app, definition, history, remarks.append))
        else:
            replay = asyncio.wrap_future(
                start_thread(partial(check_history_sync, self._app, definition, history, remarks.append))
            )
        done, _ = await asyncio.wait([replay], timeout=REPLAY_SECONDS_MAX)
        late = f"the replay did not end within {REPLAY_SECONDS_MAX:g} s; does it wait outside a step?"
        first = replay.result() if done else late
        mismatches = remarks[0].mismatches if remarks and done else [Listed(first)] if first else []
        self.report.add(history.delivery, mismatches)
        if remarks and not first:
            warning, stopped_at = remarks[0][:2]
            if warning:
                self.report.note_warning(history.delivery, warning)
            if stopped_at:
                self.report.note_early_stop(history.delivery, stopped_at)
        replay.cancel()
