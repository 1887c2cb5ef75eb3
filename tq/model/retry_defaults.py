"""Keeps the defaults of a retry policy from overriding what its sender wrote.

Every API applies this before it submits. The state machine uses the resulting policy as it is.
"""

from tq.model.retry import CUSTOM, DEFAULT_CAP_MS, DELAY_MS_MAX, FIXED, RetryPolicy
from tq.model.task import DEFAULT_MAX_RETRIES

UNUSED_DELAYS = "retry lists delays, which only the custom strategy uses; set the strategy to custom"


def with_written_delays(policy: RetryPolicy) -> RetryPolicy:
    """Lift a retry policy's default cap if it would override the delays that the sender wrote.

    That is, if it would cut a given delay, or keep a long base delay from growing. A given cap stays.
    """
    if policy.cap_ms is not DEFAULT_CAP_MS:
        return policy
    if policy.strategy not in (FIXED, CUSTOM):
        return policy._replace(cap_ms=DELAY_MS_MAX) if policy.base_ms >= DEFAULT_CAP_MS else policy
    longest_ms = policy.base_ms if policy.strategy == FIXED else max(policy.delays_ms, default=0)
    longest_ms += longest_ms * policy.jitter_permille // 1000
    if longest_ms <= DEFAULT_CAP_MS:
        return policy
    return policy._replace(cap_ms=min(longest_ms, DELAY_MS_MAX))


def default_max_retries(policy: RetryPolicy | None) -> int:
    """Return the `max_retries` of a task that has none: enough to use every listed delay."""
    if policy is None or policy.strategy != CUSTOM:
        return DEFAULT_MAX_RETRIES
    return max(DEFAULT_MAX_RETRIES, len(policy.delays_ms))


def has_unused_delays(policy: RetryPolicy) -> bool:
    return bool(policy.delays_ms) and policy.strategy != CUSTOM
