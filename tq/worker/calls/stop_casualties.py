"""Requeues an attempt that failed because the signal that stops its worker also reached its subprocess.

A failure is put down to the stop only if all of these hold:

1. A command of the attempt died of a stop signal, which the task did not send. Or it has failed with a code
   of its own, and a stop signal is known to have reached other processes than the worker.
2. The same signal reached the process that runs the attempt while the command ran.
3. The worker drains.

A command may die before the worker's handler has run, so the verdict waits for 2 and 3, for at most SPREAD_S.
It waits as long after a SIGKILL during a drain, which may be about to reach the worker too.
`executors/child_process` does the same for the death of a child process, and `subprocesses` for a step.
"""

import asyncio
import math
import signal
import time

from tq.app.running import RunningTask
from tq.messages import Delivery
from tq.model.ids import to_text
from tq.model.task import DRAIN_KILLS_MAX
from tq.telemetry.logs import get_logger
from tq.worker.calls.envelope import pack_results, unpack_batch, unpack_results
from tq.worker.results import ERROR, FATAL, LEASE_LOST, RELEASED, AttemptResult, truncate_error
from tq.worker.subprocesses.tracking import Owner, commands_of, record

log = get_logger("worker")

POLL_S = 0.01


def note_interrupt(context: RunningTask, error: BaseException) -> None:
    """Treat a KeyboardInterrupt as if a subprocess of the task had died of SIGINT.

    The worker keeps SIGINT from its tasks, but a process pool raises the interrupt of one of its processes.
    """
    if isinstance(error, KeyboardInterrupt):
        command = record(Owner(context, ()), list)
        command.started_at = -math.inf  # leaving the pool's block may have taken long
        command.note_exit(-signal.SIGINT)


def excuse(context: RunningTask, result: AttemptResult) -> AttemptResult:
    """Replace a failure with a requeue if the worker's stop signal has killed the task's subprocess.

    Call this for a handler that has raised, or for a batch. It may block briefly.
    """
    while (verdict := _judge(context, result)) is None:
        time.sleep(POLL_S)
    return verdict


async def aexcuse(context: RunningTask, result: AttemptResult) -> AttemptResult:
    """`excuse` for async handlers."""
    while (verdict := _judge(context, result)) is None:  # noqa: ASYNC110  another thread notes the signal
        await asyncio.sleep(POLL_S)
    return verdict


def requeued(delivery: Delivery, what: str, number: int, error: str) -> AttemptResult:
    """Return the result that requeues an attempt whose subprocess or process, `what`, died of a stop
    signal.
    """
    reason = f"{what} died of the {signal.Signals(number).name} that stopped the worker"
    return requeued_for(delivery, reason, error)


def requeued_for(delivery: Delivery, reason: str, error: str = "") -> AttemptResult:
    """Log the reason, and return a result that uses no retry.

    A task may be what signals its workers, as with `kill 0`, and must end. So once it has had many attempts
    that used no retry, it reports a lost lease. The broker excuses a bounded number of those during drains.
    """
    reason += "; this uses no retry"
    fields = {
        "task_id": to_text(delivery.task_id),
        "task_type": delivery.task_type,
        "attempt": delivery.attempt,
    }
    log.warning("task_requeued", f"{delivery.task_type} is requeued: {reason}", **fields)
    free_attempts = delivery.attempt - 1 - max(delivery.failures, 0)
    cause = RELEASED if free_attempts < DRAIN_KILLS_MAX else LEASE_LOST
    return AttemptResult(cause, error=truncate_error(f"{reason}\n\n{error}".rstrip()), delay_ms=0)


def _judge(context: RunningTask, result: AttemptResult) -> AttemptResult | None:
    """Return the result to settle after a subprocess failed, or None while a stop signal may still arrive."""
    failed = [each for each in commands_of(context) if each.has_failed]
    if not failed or context.cancelled:
        return result
    items = unpack_batch(context.delivery.payload) if context.is_batch else None
    own, shared = ([], result) if items is None else unpack_results(result, len(items))
    if not any(map(_is_failure, [shared, *own])):
        return result
    numbers = [each.stopped_by(context, each.ended_at) for each in failed]
    if not (number := next(filter(None, numbers), 0)):
        return None if None in numbers else result
    released = requeued(context.delivery, "its command", number, shared.error)
    overall = released if _is_failure(shared) else shared
    if items is None:
        return overall
    return pack_results(overall, [released if _is_failure(each) else each for each in own])


def _is_failure(result: AttemptResult | None) -> bool:
    return result is not None and result.cause in (ERROR, FATAL) and not result.park_reason
