"""The functions of a program's tasks, in a blocking and an async form."""

from __future__ import annotations

import asyncio
import os
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import Future
from typing import Any

import tq
from tests.differential.commands import async_run_commands, run_commands
from tests.differential.journal import Journal
from tests.differential.programs import Program
from tests.differential.stalls import async_stall, stall

DELAY_S = 0.01


class NotRetried(Exception):
    """The tasks list it in `no_retry_on`."""


class Gate:
    """Opens for good once `calls` calls wait at it, so that `--concurrency auto` has to add slots."""

    def __init__(self, calls: int) -> None:
        self._missing = calls
        self._lock = threading.Lock()
        self._opened: Future[None] = Future()

    def arrive(self) -> Future[None]:
        with self._lock:
            self._missing -= 1
            if self._missing <= 0 and not self._opened.done():
                self._opened.set_result(None)
        return self._opened


class _Handlers:
    """child: the task that works on one item for the shape "child tasks"."""

    child: Any

    def __init__(self, program: Program, journal: Journal, gate: Gate) -> None:
        self._program = program
        self._journal = journal
        self._gate = gate

    def _items(self) -> Iterator[int]:
        """The items of a durable task. Pending ones are read from a table that their steps change."""
        is_skipping = self._program.shape == "steps of pending items"
        done = self._journal.read("effect") if is_skipping else []
        return (item for item in range(self._program.items) if item not in done)

    def _begin(self, item: int) -> str:
        """Record a call, and return how it is to end."""
        outcome = self._program.outcome(item, self._journal.read("call").count(item))
        self._journal.record("call", item)
        return outcome

    def _end(self, item: int, outcome: str) -> object:
        match outcome:
            case "success":
                self._journal.record("effect", item)
                return {"item": item}
            case "bad result":
                return object()
            case "error":
                raise ConnectionError("the service is down")
            case "not retried":
                raise NotRetried("the request is invalid")
            case "fatal":
                raise tq.Fatal("no such user")
            case "retry later":
                raise tq.RetryLater("busy", after=DELAY_S)
            case "snooze":
                raise tq.Snooze(DELAY_S)
            case "exit":
                sys.exit(2)
            case "crash":
                os._exit(1)
        raise ValueError(f"unknown outcome {outcome!r}")

    def _fall_back(self, item: int) -> str:
        self._journal.record("effect", f"fallback {item}")
        return "fallback"


class BlockingHandlers(_Handlers):
    def task(self) -> object:
        self._gate.arrive().result()
        if self._program.shape == "plain":
            return self.work(0)
        return [self._step(tq.current(), item) for item in self._items()]

    def batch(self, items: list[int]) -> list[object]:
        self._gate.arrive().result()
        results = {}
        for item in sorted(items):
            try:
                results[item] = self.work(item)
            except (Exception, tq.Snooze) as error:
                if self._program.shape == "batch that raises":
                    raise
                results[item] = error
        return [results[item] for item in items]

    def work(self, item: int) -> object:
        outcome = self._begin(item)
        if self._program.command:
            run_commands(self._program, self._journal)
        if outcome == "timeout":
            stall(self._program.stall, self._journal)
        return self._end(item, outcome)

    def _step(self, context: Any, item: int) -> object:
        if self._program.shape == "child tasks":
            return context.call(f"item {item}", self.child.s(item))
        if self._program.shape == "steps with sleeps":
            context.sleep(f"before {item}", DELAY_S)
        try:
            return context.step(f"item {item}", self.work, item)
        except ConnectionError:
            if self._program.shape != "steps with fallbacks":
                raise
            return context.step(f"fallback {item}", self._fall_back, item)


class AsyncHandlers(_Handlers):
    async def task(self) -> object:
        await asyncio.wrap_future(self._gate.arrive())
        if self._program.shape == "plain":
            return await self.work(0)
        return [await self._step(tq.current(), item) for item in self._items()]

    async def batch(self, items: list[int]) -> list[object]:
        await asyncio.wrap_future(self._gate.arrive())
        results = {}
        for item in sorted(items):
            try:
                results[item] = await self.work(item)
            except (Exception, tq.Snooze) as error:
                if self._program.shape == "batch that raises":
                    raise
                results[item] = error
        return [results[item] for item in items]

    async def work(self, item: int) -> object:
        outcome = self._begin(item)
        if self._program.command:
            await async_run_commands(self._program, self._journal)
        if outcome == "timeout":
            await async_stall(self._program.stall, self._journal)
        return self._end(item, outcome)

    async def _step(self, context: Any, item: int) -> object:
        if self._program.shape == "child tasks":
            return await context.acall(f"item {item}", self.child.s(item))
        if self._program.shape == "steps with sleeps":
            await context.asleep(f"before {item}", DELAY_S)
        try:
            return await context.astep(f"item {item}", self.work, item)
        except ConnectionError:
            if self._program.shape != "steps with fallbacks":
                raise
            return await context.astep(f"fallback {item}", self._fall_back, item)
