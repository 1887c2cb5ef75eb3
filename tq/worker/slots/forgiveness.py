"""Requeues a task that failed while its worker was trying more slots, without using a retry.

No worker can see a pool or a connection limit before it hits one, and an exception does not say whose fault
it is. So the rule looks only at the circumstances:

1. The controller suspects growth: see `SlotController.is_growth_suspect`.
2. The attempt raised or timed out. It asked for no pause, and was not told that it was the last.
3. The task allows a retry. With `max_retries=0`, a second call may be a second charge.
4. Fewer than FORGIVEN_MAX of the task's attempts have used no retry. The broker counts them, so the bound
   holds across workers and restarts.

The task runs again no sooner than its own retry would. Only the broker knows the retry policy of its send.
"""

from tq.messages import Delivery
from tq.worker.attempt import RunningAttempt
from tq.worker.calls.envelope import unpack_batch
from tq.worker.results import ERROR, RELEASED, TIMEOUT, AttemptResult, truncate_error

FORGIVEN_MAX = 3
DELAY_MS = 1_000
"""The least delay of a task that is requeued because added slots may have caused its failure.

It doubles each time. Without it, one task would take every refusal.
"""
_REASON = "it failed while its worker was trying more slots; this uses no retry"


def forgive(attempt: RunningAttempt, result: AttemptResult) -> AttemptResult | None:
    """Return a requeue that uses no retry, for a failure that added slots may have caused.

    Returns None if the failure must stand.
    """
    if result.cause not in (ERROR, TIMEOUT) or result.pause or attempt.context.expects_dead_letter:
        return None
    items = unpack_batch(attempt.delivery.payload) if attempt.definition.batch is not None else None
    deliveries = items or [attempt.delivery]
    count = max(map(_count_free_attempts, deliveries))
    if count >= FORGIVEN_MAX or not all(each.max_retries for each in deliveries):
        return None
    error = truncate_error(f"{_REASON}\n\n{result.error}")
    return AttemptResult(
        RELEASED,
        error=error,
        delay_ms=max(result.delay_ms, DELAY_MS << count),
        awaits_retry=result.delay_ms < 0,
    )


def _count_free_attempts(delivery: Delivery) -> int:
    if delivery.failures < 0:  # StackDuck's stores do not say, so only a first attempt is certain
        return 0 if delivery.attempt == 1 else FORGIVEN_MAX
    return max(delivery.attempt - 1 - delivery.failures, 0)
