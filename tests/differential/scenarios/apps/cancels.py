"""A task whose first call waits to be released, and two tasks that are sent after it."""

from __future__ import annotations

import os
from types import SimpleNamespace
from typing import Any

import tq
from tests.differential.journal import Journal
from tests.differential.scenarios.apps.interruptions import async_pause_until, become_ready, pause_until

RETRY_DELAY_S = 0.01


class Report:
    """The functions of one scenario's first task.

    undo: the task that compensates for its first step.
    """

    undo: Any

    def __init__(self, scenario: Any, journal: Journal) -> None:
        self._scenario = scenario
        self._journal = journal

    def run(self) -> None:
        if self._scenario.shape == "plain":
            return self._work()
        context = tq.current()
        context.step("prepare", self._journal.record, "effect", "prepare")
        context.compensate("undo", self.undo.si())
        return context.step("work", self._work)

    async def async_run(self) -> None:
        if self._scenario.shape == "plain":
            return await self._async_work()
        context = tq.current()
        await context.astep("prepare", self._journal.record, "effect", "prepare")
        await context.acompensate("undo", self.undo.si())
        return await context.astep("work", self._async_work)

    def _work(self) -> None:
        if self._begin_call() == 1:
            try:
                become_ready(self._scenario.stop, self._journal)
                pause_until("released", self._journal)
            finally:
                self._journal.record("unwinding", True)
                if self._scenario.runs_on:
                    pause_until("released", self._journal)
        self._journal.record("effect", "work")

    async def _async_work(self) -> None:
        if self._begin_call() == 1:
            try:
                become_ready(self._scenario.stop, self._journal)
                await async_pause_until("released", self._journal)
            finally:
                self._journal.record("unwinding", True)
                if self._scenario.runs_on:
                    await async_pause_until("released", self._journal)
        self._journal.record("effect", "work")

    def _begin_call(self) -> int:
        """Record a call, and return its number."""
        self._journal.record("call", os.getpid())
        return len(self._journal.read("call"))


def register(app: tq.App, scenario: Any, journal: Journal) -> SimpleNamespace:
    name = scenario.name
    report = Report(scenario, journal)
    limit = None
    if scenario.limit != "none":
        limit = tq.Concurrency(1, name=name, ordered=scenario.limit == "ordered")

    @app.task(name=f"{name}-undo", queue=name)
    def undo() -> None:
        journal.record("effect", "undo")

    @app.task(name=f"{name}-following", queue=name, concurrency=limit)
    def following() -> None:
        journal.record("effect", "next task")

    @app.task(name=f"{name}-unlimited", queue=name)
    def unlimited() -> None:
        pass

    report.undo = undo
    first = app.task(
        name=name,
        queue=name,
        kind=scenario.executor,
        concurrency=limit,
        max_retries=scenario.retries,
        retry=[RETRY_DELAY_S],
        timeout="10m",
    )(report.async_run if scenario.executor == "async" else report.run)
    return SimpleNamespace(first=first, following=following, unlimited=unlimited)
