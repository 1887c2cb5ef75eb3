"""Admission control."""

from tq.broker.admission.limits import Admission, Limits
from tq.errors import BadRequest, Outcome, QueueFull, TooManyConnections

ADMISSION = Admission(Limits(queue_depth_max=10, connections_max=2))


def test_a_submit_that_reaches_the_depth_limit_fits() -> None:
    assert ADMISSION.refuse_submit(4, 6) is None


def test_submit_over_the_depth_limit_gets_a_retry_delay_and_a_remedy() -> None:
    refusal = ADMISSION.refuse_submit(5, 6)

    assert isinstance(refusal, QueueFull)
    assert refusal.retry_after_ms > 0
    assert refusal.text.startswith("6 tasks are waiting and 5 more would exceed the limit of 10")
    assert "--queue-depth-threshold" in refusal.text


def test_batch_larger_than_the_limit_is_not_retryable() -> None:
    refusal = ADMISSION.refuse_submit(11, 0)

    assert isinstance(refusal, BadRequest)
    assert refusal.outcome is Outcome.REJECTED


def test_connection_over_the_limit_is_refused() -> None:
    assert ADMISSION.refuse_connection(1) is None
    refusal = ADMISSION.refuse_connection(2)
    assert isinstance(refusal, TooManyConnections)
    assert "--max-connections" in refusal.text
    assert refusal.retry_after_ms > 0
