"""Runs handlers in child processes, for work that is CPU-bound, may crash or must be killable.

Stopping an attempt sends SIGKILL to the child's process group. If a child dies, its attempt ends as CRASH
with the exit code or signal, and uses no retry. Children are spawned, because forking a threaded process is
unsafe. Each runs one task at a time, and a spare is started in advance. This module runs on the main loop.
"""

from __future__ import annotations

import asyncio
import os
from collections import deque
from contextlib import suppress

from tq.telemetry.logs import get_logger
from tq.worker.attempt import CRASH, RELEASED, AttemptResult, RunningAttempt
from tq.worker.executors.base import REQUEUE_DELAY_MS, FinishedCallback
from tq.worker.executors.child_process import ChildCommand, ChildProcess

log = get_logger("worker")

TASKS_PER_CHILD_MAX = 1_000
"""A child is replaced after this many tasks, to bound leaks."""
START_FAILURES_MAX = 3
"""After this many consecutive startup failures, waiting tasks are requeued without using a retry."""
START_PAUSE_S = 0.5
"""Delay after a startup failure, so that a broken App does not use a whole core."""
CLOSE_WAIT_S = 2.0


class ProcessExecutor:
    """A pool of at most `size` children. Attempts queue only while a child is starting."""

    def __init__(
        self, command: ChildCommand, size: int, loop: asyncio.AbstractEventLoop, finished: FinishedCallback
    ) -> None:
        self._command = command
        self._directory = os.getcwd()  # a thread handler may call chdir later
        self._size = size
        self._loop = loop
        self._finished = finished
        self._waiting: deque[RunningAttempt] = deque()
        self._idle: list[ChildProcess] = []
        self._children: set[ChildProcess] = set()
        self._start_failures = 0
        self._is_closing = False

    @property
    def abandoned(self) -> int:
        return 0  # nothing survives SIGKILL

    @property
    def pids(self) -> list[int]:
        """The process ids of the live children."""
        return [child.pid for child in self._children]

    async def open(self) -> None:
        """Start one child, so that an import failure is detected before any task is taken."""
        child = self._add_child()
        await child.started.wait()
        if not child.is_ready:
            raise RuntimeError(
                f"the child process could not load {self._command.app_path}; see its output above"
            )

    def start(self, run: RunningAttempt) -> None:
        if self._idle:
            self._dispatch(self._idle.pop(), run)
        else:
            self._waiting.append(run)
        self._add_children()

    def stop(self, run: RunningAttempt) -> None:
        if isinstance(run.runner, ChildProcess):
            run.runner.kill()
        elif run in self._waiting:
            self._waiting.remove(run)
            self._finished(
                run, AttemptResult(RELEASED, error="no child process was ready for it", delay_ms=0)
            )

    def abandon(self, run: RunningAttempt) -> None:
        self.stop(run)

    async def close(self) -> None:
        self._is_closing = True
        children = list(self._children)
        # Idle children get time to run their shutdown hooks and flush logs and error reports.
        idle = list(self._idle)
        for child in idle:
            child.retire()
        await _wait_for_exit(idle)
        for child in children:
            if not child.exited.is_set():
                child.kill()
        await _wait_for_exit(children)

    # ChildListener

    def on_ready(self, child: ChildProcess) -> None:
        self._start_failures = 0
        self._give_work(child)

    def on_ended(self, child: ChildProcess, run: RunningAttempt, result: AttemptResult) -> None:
        if child.tasks_run >= TASKS_PER_CHILD_MAX:
            child.retire()
            self._children.discard(child)
            self._add_children()
        else:
            self._give_work(child)
        self._finished(run, result)

    def on_exited(self, child: ChildProcess, how: str) -> None:
        self._children.discard(child)
        if child in self._idle:
            self._idle.remove(child)
        run = child.run
        if run is not None:
            if run.stop_cause < 0:
                log.error("child_died", f"a child process {how}", pid=child.pid, task_id=run.context.task_id)
            self._finished(run, AttemptResult(CRASH, error=f"the process that ran the task {how}"))
        if self._is_closing:
            return
        if not child.is_ready:
            self._start_failed(how)
        else:
            self._add_children()

    # Pool management

    def _give_work(self, child: ChildProcess) -> None:
        if child.is_killed:
            return  # killed just as its task finished; `on_exited` replaces it
        if self._waiting:
            self._dispatch(child, self._waiting.popleft())
        else:
            self._idle.append(child)

    def _dispatch(self, child: ChildProcess, run: RunningAttempt) -> None:
        run.runner = child
        run.context.begin()  # waiting for a child does not count toward the timeout
        child.take(run)

    def _add_children(self) -> None:
        """Start a child for each waiting attempt, or one spare so that the next task starts immediately."""
        starting = sum(not child.is_ready for child in self._children)
        spare = 0 if self._idle or self._start_failures else 1
        wanted = max(len(self._waiting), spare) - starting
        for _ in range(min(wanted, self._size - len(self._children))):
            if not self._is_closing:
                self._add_child()

    def _add_child(self) -> ChildProcess:
        child = ChildProcess(self, self._loop, self._command, self._directory)
        self._children.add(child)
        return child

    def _start_failed(self, how: str) -> None:
        self._start_failures += 1
        log.error("child_failed", f"a child process {how} while loading {self._command.app_path}")
        if self._start_failures % START_FAILURES_MAX == 0:
            error = f"it did not run: the process for it {how}"
            while self._waiting:
                self._finished(
                    self._waiting.popleft(), AttemptResult(RELEASED, error=error, delay_ms=REQUEUE_DELAY_MS)
                )
        self._loop.call_later(START_PAUSE_S, self._add_children)


async def _wait_for_exit(children: list[ChildProcess]) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(CLOSE_WAIT_S):
            for child in children:
                await child.exited.wait()
