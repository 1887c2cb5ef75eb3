"""Handlers in threads of the worker's own, made when needed, one run at a time each.

Python cannot kill a thread. One that must stop sees `ctx.cancelled` at once, gets Stopped thrown into it a little
later, which ends a loop of Python code, and when it sits in a blocking call is abandoned: it is a daemon thread that
takes no more work, and gets Stopped when the call returns; a new thread takes its place.
"""

from __future__ import annotations

import asyncio
import threading
from contextvars import copy_context
from queue import SimpleQueue

from tq.app.app import App
from tq.app.control import Stopped
from tq.telemetry.logs import get_logger
from tq.worker.attempt import AttemptResult, RunningAttempt
from tq.worker.executors.base import INTERRUPT_AFTER_S, NOT_STARTED, FinishedCallback, ResultMailbox
from tq.worker.executors.interrupt import ThreadInterrupter, receive_stopped
from tq.worker.invoke import invoke_sync

log = get_logger("worker")

INTERRUPT_RETRY_S = 0.1
"""How often a thread that sits in a blocking call is looked at; a call that returned must not go on for long."""


class ThreadExecutor:
    """Threads are bounded by the runs under way plus the abandoned, which the consumer bounds."""

    def __init__(self, app: App, loop: asyncio.AbstractEventLoop, finished: FinishedCallback) -> None:
        self._app = app
        self._loop = loop
        self._finished = finished
        self._mailbox = ResultMailbox(loop, self._on_finished)
        self._waiting: SimpleQueue[RunningAttempt | None] = SimpleQueue()
        self._threads: set[HandlerThread] = set()
        self._under_way = 0
        self._abandoned: set[HandlerThread] = set()
        self._is_closed = False

    @property
    def abandoned(self) -> int:
        return len(self._abandoned)

    async def open(self) -> None:
        """Threads come with the first runs."""

    def start(self, run: RunningAttempt) -> None:
        self._under_way += 1
        self._waiting.put(run)
        if self._under_way > len(self._threads):
            self._add_thread()

    def stop(self, run: RunningAttempt) -> None:
        if isinstance(run.runner, HandlerThread):
            run.runner.mark_cpu_time()
        self._loop.call_later(INTERRUPT_AFTER_S, self._interrupt, run)

    def abandon(self, run: RunningAttempt) -> None:
        self._under_way -= 1
        thread = run.runner
        if isinstance(thread, HandlerThread) and thread.retire(run):
            self._threads.discard(thread)
            self._abandoned.add(thread)
            if self._under_way > len(self._threads):
                self._add_thread()

    async def close(self) -> None:
        self._is_closed = True
        for _ in self._threads:
            self._waiting.put(None)

    def _interrupt(self, run: RunningAttempt) -> None:
        """Throw the handler out of its thread; look again later when it sits in a call that cannot be interrupted.

        Also for an abandoned one: it must not go on with its work when its call returns at last.
        """
        thread = run.runner
        if not isinstance(thread, HandlerThread) or not thread.is_running(run) or self._is_closed:
            return
        if not thread.interrupt(run):
            self._loop.call_later(INTERRUPT_RETRY_S, self._interrupt, run)

    def _on_finished(self, run: RunningAttempt, ending: AttemptResult) -> None:
        if not run.ended:
            self._under_way -= 1
        elif isinstance(run.runner, HandlerThread):
            self._abandoned.discard(run.runner)
        self._finished(run, ending)

    def _add_thread(self) -> None:
        thread = HandlerThread(self._app, self._waiting, self._mailbox)
        try:
            thread.start()
        except RuntimeError as error:
            # The system gives no more threads. The run waits for one that comes free; the next start tries again.
            log.error("thread_refused", f"cannot start a thread: {error}", threads=len(self._threads))
            return
        self._threads.add(thread)


class HandlerThread(threading.Thread):
    """Takes runs until it is retired.

    `_guard` decides between a run that ends and a Stopped that is thrown at it: it is thrown only while `_run` is
    that run, and after one was thrown the run does not leave before none can arrive any more.
    """

    def __init__(self, app: App, waiting: SimpleQueue[RunningAttempt | None], mailbox: ResultMailbox) -> None:
        super().__init__(name="tq-lane", daemon=True)
        self._app = app
        self._waiting = waiting
        self._mailbox = mailbox
        self._guard = threading.Lock()
        self._run: RunningAttempt | None = None
        self._was_thrown_at = False
        self._is_retired = False
        self._pulse: ThreadInterrupter | None = None

    def run(self) -> None:
        self._pulse = ThreadInterrupter()
        while not self._is_retired:
            run = self._waiting.get()
            if run is None:
                return
            self._mailbox.post(run, self._attempt(run))

    def is_running(self, run: RunningAttempt) -> bool:
        """Does it run this?"""
        return self._run is run

    def mark_cpu_time(self) -> None:
        """What it runs from now on is what `interrupt` goes by."""
        if self._pulse is not None:
            self._pulse.has_run()

    def interrupt(self, run: RunningAttempt) -> bool:
        """Throw Stopped into the handler if it still runs this. False: it sits in a blocking call."""
        with self._guard:
            if self._run is not run or self._pulse is None:
                return True
            if not self._pulse.has_run():
                return False
            self._was_thrown_at = True
            self._pulse.throw_stopped(lambda: self.is_running(run))
            return True

    def retire(self, run: RunningAttempt) -> bool:
        """Take no more work after this run. False when the run has ended meanwhile."""
        with self._guard:
            self._is_retired = self._run is run
            return self._is_retired

    def _attempt(self, run: RunningAttempt) -> AttemptResult:
        ending = NOT_STARTED
        try:
            with self._guard:
                run.runner = self
                self._run = run
            if not run.context.cancelled:
                # A copy, so that what a handler sets in its context ends with it.
                ending = copy_context().run(
                    invoke_sync, self._app, run.definition, run.context, run.delivery.payload
                )
        except Stopped:
            pass  # it arrived between the handler's last line and ours
        self._leave()
        return ending

    def _leave(self) -> None:
        """Afterwards no Stopped can arrive any more. It may arrive in here, once: hence the loop."""
        while True:
            try:
                with self._guard:
                    self._run = None
                if self._was_thrown_at:
                    receive_stopped()
                    self._was_thrown_at = False
                return
            except Stopped:
                continue
