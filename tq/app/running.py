"""The state of a running attempt, which the worker and the steps share. Its handler sees a `TaskContext`."""

import asyncio
import math
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import ContextVar
from typing import Any, ClassVar, Protocol, cast
from weakref import WeakSet

from tq.app.branch_snoozes import BranchSnoozes
from tq.app.control import Fatal, FatalAttributeError, Stopped, Suspended, mark_final
from tq.app.idempotency import OUTSIDE_STEP, derive_key
from tq.app.interpreter.shared_locks import new_shared_lock
from tq.app.reporter import Reporter
from tq.client.allowance import ATTEMPT
from tq.clock import Clock
from tq.messages import Delivery, HoldWait
from tq.model import ids
from tq.model.metadata import earlier_restarts, log_fields
from tq.model.namespaces import DEFAULT_NAMESPACE
from tq.model.parsing import Duration, duration_ms
from tq.model.task import TIMEOUT_MS_MAX
from tq.telemetry.task_logger import TaskLogger

WAITED_MS_MAX = 1_000
"""How long a task may wait for a child process before its lease must be extended to cover that."""
AFTER_STEP_MS = 200
"""How long after its save a step still counts as in progress, so that its compensation can be registered."""
LONG_HISTORY_STEPS, LONG_HISTORY_WARM_MS = 32, 30_000
"""The replayed steps from which a run stays warm even without `keep_warm`, and for how long."""
RENEWAL_DIVISOR = 10
"""Sets the spare time, as a fraction of the timeout, that a saved step adds when it extends the lease.

The next steps then need no extension.
"""


class Warmth(Protocol):
    """Lets one run keep its slot through a wait. Thread-safe."""

    duration_ms: int
    has_real_clock: bool
    """Whether a short sleep can pass in the worker.

    Under `tq_app`, only the broker's timers move the clock.
    """
    is_waiting: bool
    """Whether the run is in a warm wait, during which its timeout is paused."""

    def begin(self, hold: HoldWait, steps: int) -> bool:
        """Begin a warm wait, or return False if the worker cannot spare the slot. steps: those to replay."""

    def send(self, hold: HoldWait, client: Any) -> Any:
        """Send the `HoldWait` with a blocking or async client, and return what that call returns."""

    def end(self, *, has_outcome: bool) -> None:
        """End the warm wait, and start the timeout afresh."""

    def interrupt(self) -> None:
        """Make the broker end the current warm wait, if any, because another branch has begun an
        operation.
        """


class RunningTask:
    """The worker's state of one running attempt, of which `TaskContext` shows a part to the handler."""

    __slots__ = (
        "__weakref__",
        "_is_extended",
        "_leased_ms",
        "_step_ends_ms",
        "_stop_reason",
        "before_warm_wait",
        "branches",
        "call",
        "clock",
        "handler_context",
        "deadline_ms",
        "delivery",
        "ended_run",
        "handler_id",
        "has_compensations",
        "has_ended",
        "has_handler_ended",
        "has_progressed",
        "has_read_token",
        "is_batch",
        "is_draining",
        "is_in_middleware",
        "log_lines",
        "loop",
        "may_have_branches",
        "namespace",
        "origin",
        "reporter",
        "snoozes",
        "steps",
        "task_key",
        "unfinished_lines",
        "warmth",
    )

    runs_alone: ClassVar[bool] = False
    """Whether the process is known to run no other task meanwhile."""

    def __init__(self, delivery: Delivery, reporter: Reporter, clock: Clock, now_ms: int) -> None:
        """Start the attempt. Its timeout counts from the monotonic time `now_ms`, or from a later `begin`."""
        self.delivery = delivery
        self.reporter = reporter
        self.clock = clock
        self.deadline_ms = self._leased_ms = now_ms + delivery.timeout_ms
        self._is_extended = self.is_in_middleware = self.has_read_token = False
        self._stop_reason = ""
        self.namespace = ""
        """The namespace that the broker has confirmed to the worker, which sets it."""
        self.task_key = ""
        """The idempotency key, if the task has read it outside steps."""
        self.origin: tuple[Any, Any, Callable[..., Any]] | None = None
        """What `ctx.step` needs: the App's connection, its application classes, and `context.new_steps`.

        The worker sets it. It is None in a direct call.
        """
        self.call: tuple[Any, ...] | None = None
        """The task's definition and decoded arguments, as the fields of a `TaskCall`. The worker sets it."""
        self._step_ends_ms = 0.0
        self.handler_id = 0
        """The `id` of the asyncio task that runs the handler. A reference to it would form a cycle."""
        self.handler_context: object = None
        """The task's `TaskContext`, once the handler has asked for one.

        The two form a cycle until the run ends.
        """
        self.steps: Any = None
        """The run's `Steps`, from their first use. They are built on this class, which cannot name them."""
        self.ended_run: Any = None
        """What is kept of the run once its steps have been freed."""
        self.warmth: Warmth | None = None
        """What lets the run stay warm, if the worker allows that."""
        self.before_warm_wait: Callable[[], bool | Awaitable[bool]] | None = None
        """A framework's callback that releases its database connections before a warm wait.

        It returns whether one has an open transaction.
        """
        self.log_lines: deque[str] | None = None
        self.unfinished_lines: dict[tuple[str, int], str] | None = None
        self.is_draining = self.has_progressed = self.is_batch = self.has_ended = False
        self.has_compensations = delivery.spans_deploy
        """Whether the task is known to have work that its failure would undo."""
        self.has_handler_ended = False
        self.may_have_branches = True
        """False while the handler's event loop knows that the handler has created no asyncio task."""
        self.branches: WeakSet[asyncio.Task[Any]] | None = None
        """The asyncio tasks that the handler has created, if its event loop reports them."""
        self.loop: asyncio.AbstractEventLoop | None = None
        """The event loop of an async handler."""
        self.snoozes: BranchSnoozes | None = None

    @property
    def task_id(self) -> str:
        return ids.to_text(self.delivery.task_id)

    @property
    def task_type(self) -> str:
        return self.delivery.task_type

    @property
    def restarts(self) -> int:
        return self.delivery.restarts + earlier_restarts(self.delivery.metadata)

    @property
    def idempotency_key(self) -> str:
        if self.origin is None:
            return ids.to_text(ids.random_id())
        if self.is_batch:
            problem = "is a batch handler, and a retry may batch other items; take a key from each item"
            raise mark_final(FatalAttributeError(f"{self.task_type} {problem}"))
        namespace = self.namespace or self.origin[0].destination.namespace or DEFAULT_NAMESPACE
        task = (namespace, self.task_type, self.task_id, self.restarts)
        if self.ended_run is not None and self.ended_run.has_steps and not self.task_key:
            raise mark_final(FatalAttributeError(OUTSIDE_STEP))
        if self.steps is None or not self.steps.replay.names.is_used:
            self.task_key = derive_key(*task)
            return self.task_key
        if not (enclosing := self.steps.enclosing()):
            raise mark_final(FatalAttributeError(OUTSIDE_STEP))
        step = self.steps.replay.names.original(enclosing[-1])
        return derive_key(*task, step.occurrence, step.name)

    @property
    def remaining(self) -> float:
        return max(0, self.deadline_ms - self.clock.monotonic_ms()) / 1000

    @property
    def cancelled(self) -> bool:
        return bool(self._stop_reason)

    def check_cancelled(self) -> None:
        if self._stop_reason:
            raise Stopped(self._stop_reason)

    def report_progress(self, permille: int, text: str) -> None:
        if not self.has_ended:
            with suppress(OSError):  # a child process has lost its worker
                self.reporter.report_progress(self.delivery, permille, text)

    def extend(self, duration: Duration) -> None:
        ms = min(duration_ms(duration, "extend"), TIMEOUT_MS_MAX)
        if self.warmth is not None and self.warmth.is_waiting:
            return  # a background task must not shorten the lease while the timeout has stopped
        self.deadline_ms = self._leased_ms = self.clock.monotonic_ms() + ms
        self._is_extended = True
        self.reporter.request_extension(self.delivery, ms)

    def keep_lease(self, ms: int, renewal_ms: int = 0) -> None:
        """Make the lease last at least `ms` from now. If that takes an extension, it adds `renewal_ms`."""
        now_ms = self.clock.monotonic_ms()
        if now_ms + ms - self._leased_ms > WAITED_MS_MAX:
            self._leased_ms = now_ms + ms + renewal_ms
            self.reporter.request_extension(self.delivery, ms + renewal_ms)

    @property
    def logger(self) -> TaskLogger:
        if self.has_ended:
            return TaskLogger("task", {})
        fields = {"task_id": self.task_id, "task_type": self.task_type, "attempt": self.delivery.attempt}
        return TaskLogger("task", fields | log_fields(self.delivery.metadata))

    @property
    def suspension(self) -> Suspended | None:
        run = self.steps or self.ended_run
        return None if run is None else run.suspension

    def streaming(self) -> Any:
        if self.is_batch:
            problem = (
                f"{self.task_type} is a batch handler, so it has no single stream to emit to; return a value"
                " for each item, or use an @app.task"
            )
            raise mark_final(Fatal(problem))
        return self.durable()

    def durable(self) -> Any:
        if self.steps is not None:
            return self.steps
        if self.is_batch:
            problem = (
                f"{self.task_type} is a batch handler, so it cannot save steps, sleep, call a child or wait"
                " for a signal; do that in an @app.task, which can pass an item to the batch with ctx.call"
            )
            raise mark_final(Fatal(problem))
        if self.origin is None:
            raise RuntimeError(
                f"{self.task_type} was called directly, so it cannot sleep, call a child or wait for a"
                " signal; send it to a worker, or use the tq_app fixture in a test"
            )
        connection, types, new_steps = self.origin
        with _CREATING_STEPS:
            self.steps = self.steps or self.create_steps(new_steps, connection, types)
        return self.steps

    def create_steps(self, new_steps: Callable[..., Any], connection: Any, types: Any) -> Any:
        steps = new_steps(self, connection, types)
        if self.ended_run is not None or self.has_handler_ended:
            steps.mark_ended(self.ended_run)
        return steps

    def add_branch(self, task: asyncio.Task[Any]) -> None:
        self.may_have_branches = True
        if self.branches is None:
            self.branches = WeakSet()
        self.branches.add(task)

    def unfinished_branches(self) -> list[asyncio.Task[Any]]:
        """Return the asyncio tasks that the handler has started, and that are neither done nor cancelled."""
        if not self.may_have_branches:
            return []
        return [
            task
            for task in (asyncio.all_tasks() if self.branches is None else self.branches)
            if not (task.done() or task.cancelling() or id(task) == self.handler_id)
            and task.get_context().get(RUNNING) is self
        ]

    def branches_outside_steps(self) -> list[asyncio.Task[Any]]:
        """Return the `unfinished_branches` that neither the function of a step nor middleware has started."""
        contexts = [(task, task.get_context()) for task in self.unfinished_branches()]
        return [task for task, each in contexts if not (each.get(ENCLOSING) or each.get(IN_MIDDLEWARE))]

    def expect_snooze(self) -> None:
        """Note that the calling code may raise a Snooze, which a branch must not lose."""
        if not self.may_have_branches:
            return
        if (loop := asyncio._get_running_loop()) is not None:
            if (task := asyncio.current_task(loop)) is not None and id(task) != self.handler_id:
                self._watch_for_snooze([task])
        elif self.loop is not None:  # any branch may be the one that awaits this thread
            with suppress(RuntimeError):  # the loop has closed
                self.loop.call_soon_threadsafe(self._watch_all, asyncio.current_task(self.loop))

    def _watch_all(self, starter: asyncio.Task[Any] | None) -> None:
        """Watch every branch for a Snooze. starter: the thread may have been fast enough for it to end."""
        is_own = starter is not None and starter.get_context().get(RUNNING) is self
        self._watch_for_snooze([*self.unfinished_branches(), *([starter] if starter and is_own else [])])

    def _watch_for_snooze(self, branches: list[asyncio.Task[Any]]) -> None:
        self.snoozes = self.snoozes or BranchSnoozes(self.handler_id)
        self.snoozes.watch(branches)

    def note_plain_send(self, action: str, remedy: str) -> None:
        is_durable = self.steps is not None or (self.delivery.saved_steps and self.origin is not None)
        if is_durable and not (self.is_in_middleware or self.is_batch):
            self.durable().check_plain_send(action, remedy)

    def free_steps(self) -> None:
        """Drop the run's steps to break their reference cycle, once its outcome has been reported.

        Code that outlives the handler gets new steps, which know only that the run is over.
        """
        if self.steps is not None and (ended_run := self.steps.release()) is not None:
            self.ended_run = ended_run
            self.steps = None
            self.call = None

    def failed_steps(self) -> tuple[str, ...]:
        """Return the `SettleItem.failed_steps` of this attempt. Thread-safe."""
        steps = self.steps
        if self.ended_run is not None:
            return tuple(self.ended_run.failed_steps)
        return () if steps is None else steps.replay.failed_steps()

    @property
    def is_in_step(self) -> bool:
        """Whether stopping the handler now would lose the result of a step, or its compensation."""
        return self.clock.monotonic_ms() < self._step_ends_ms

    def mark_in_step(self, is_in_step: bool) -> None:
        self._step_ends_ms = math.inf if is_in_step else self.clock.monotonic_ms() + AFTER_STEP_MS

    def mark_progress(self) -> None:
        """Note that this run has saved a new step, which restarts its timeout and its count of failures."""
        self.has_progressed = True
        timeout_ms = self.delivery.timeout_ms
        deadline_ms = self.clock.monotonic_ms() + timeout_ms
        if deadline_ms > self.deadline_ms and not self._stop_reason:
            self.deadline_ms = deadline_ms
            self._is_extended = False
            self.keep_lease(timeout_ms, timeout_ms // RENEWAL_DIVISOR)

    @property
    def is_out_of_retries(self) -> bool:
        delivery = self.delivery
        failures = delivery.attempt - 1 if delivery.failures < 0 else delivery.failures
        return (0 if self.has_progressed else failures) >= delivery.max_retries

    @property
    def limit(self) -> str:
        """A description of the timeout, for error messages."""
        return (
            "extended time limit"
            if self._is_extended
            else f"time limit of {self.delivery.timeout_ms / 1000:g} s"
        )

    def begin(self) -> None:
        """Restart the timeout because the handler starts now.

        The broker counts from delivery, so the lease is extended after a long wait.
        """
        self.deadline_ms = self.clock.monotonic_ms() + self.delivery.timeout_ms
        self.keep_lease(self.delivery.timeout_ms)

    def mark_stopped(self, reason: str) -> None:
        """Make `cancelled` true."""
        self._stop_reason = reason or "stopped"


_CREATING_STEPS = new_shared_lock()
RUNNING = cast("ContextVar[RunningTask]", ATTEMPT)
"""The running task. The executors set it around each handler call."""
DIRECT_CALL: ContextVar[tuple[str, str]] = ContextVar("tq_direct_call")
"""The type and queue of a task function that is being called directly."""
ENCLOSING: ContextVar[tuple[Any, ...]] = ContextVar("tq_enclosing_steps", default=())
"""The keys of the steps whose functions are running here, outermost first."""
IN_MIDDLEWARE: ContextVar[bool] = ContextVar("tq_in_middleware", default=False)
"""Whether async middleware is running here, or has started this asyncio task."""
