"""A task that starts `converter` and uses it in one of several ways, in a blocking and an async form."""

from __future__ import annotations

import asyncio
import sys
from subprocess import DEVNULL, PIPE, Popen
from types import SimpleNamespace
from typing import Any

import tq
from tests.differential.journal import Journal
from tests.differential.scenarios.apps import converter
from tests.differential.scenarios.apps.interruptions import (
    POLL_S,
    async_pause_until,
    become_ready,
    pause_until,
)
from tests.support.waiting import async_wait_until, wait_until

REQUEST = b"convert\n"


class _Conversion:
    """The functions of one scenario's tasks."""

    def __init__(self, scenario: Any, journal: Journal) -> None:
        self._scenario = scenario
        self._journal = journal
        self._kept: Any = None
        script = (converter.__file__, str(journal.directory), scenario.on_sigterm)
        self._arguments = (sys.executable, "-I", "-S", *script)
        self._options = {
            "stdin": PIPE if scenario.use in ("feed", "share") else DEVNULL,
            "stdout": PIPE if scenario.use in ("read", "share") else DEVNULL,
            "start_new_session": scenario.is_detached,
        }

    def _become_ready(self) -> None:
        become_ready(self._scenario.stop, self._journal)


class BlockingConversion(_Conversion):
    def first(self) -> None:
        match self._scenario.use:
            case "wait":
                process = self._start()
                self._become_ready()
                process.wait()
            case "read":
                process = self._start()
                self._become_ready()
                process.stdout.read()
            case "poll":
                self._kept = self._start()
                self._become_ready()
                wait_until(lambda: self._kept.poll() is not None, every=POLL_S)
            case "feed":
                with self._start():
                    self._work()
            case "terminate":
                process = self._start()
                try:
                    self._work()
                finally:
                    process.terminate()
                    process.wait()
            case "share":
                self._kept = self._start()
                self._work()
            case "late":
                try:
                    self._work()
                finally:
                    self._start().wait()

    def later(self) -> None:
        self._kept.stdin.write(REQUEST)
        self._kept.stdin.flush()
        if self._kept.stdout.readline() != REQUEST:
            raise ConnectionError("the converter did not answer")

    def _start(self) -> Any:
        process = Popen(self._arguments, **self._options)
        pause_until("started", self._journal)
        return process

    def _work(self) -> None:
        self._become_ready()
        if self._scenario.stop != "none":
            pause_until("never", self._journal)


class AsyncConversion(_Conversion):
    async def first(self) -> None:
        match self._scenario.use:
            case "wait":
                process = await self._start()
                self._become_ready()
                await process.wait()
            case "read":
                process = await self._start()
                self._become_ready()
                await process.stdout.read()
            case "poll":
                self._kept = await self._start()
                self._become_ready()
                await async_wait_until(lambda: self._kept.returncode is not None, every=POLL_S)
            case "feed":
                process = await self._start()
                self._become_ready()
                await process.communicate(REQUEST)
            case "terminate":
                process = await self._start()
                try:
                    await self._work()
                finally:
                    process.terminate()
                    await process.wait()
            case "share":
                self._kept = await self._start()
                await self._work()
            case "late":
                try:
                    await self._work()
                finally:
                    await (await self._start()).wait()

    async def later(self) -> None:
        self._kept.stdin.write(REQUEST)
        if await self._kept.stdout.readline() != REQUEST:
            raise ConnectionError("the converter did not answer")

    async def _start(self) -> Any:
        process = await asyncio.create_subprocess_exec(*self._arguments, **self._options)
        await async_pause_until("started", self._journal)
        return process

    async def _work(self) -> None:
        self._become_ready()
        if self._scenario.stop != "none":
            await async_pause_until("never", self._journal)


def register(app: tq.App, scenario: Any, journal: Journal) -> SimpleNamespace:
    conversion = (AsyncConversion if scenario.executor == "async" else BlockingConversion)(scenario, journal)
    options = {"queue": scenario.name, "kind": scenario.executor, "max_retries": 0, "timeout": "10m"}
    return SimpleNamespace(
        first=app.task(name=scenario.name, **options)(conversion.first),
        later=app.task(name=f"{scenario.name}-later", **options)(conversion.later),
    )
