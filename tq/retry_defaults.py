"""Keeps the defaults of a retry policy from overriding what its sender wrote, or says that they do.

Every API applies this before it submits. The state machine uses the resulting policy as it is.
"""

from __future__ import annotations

from collections.abc import Iterator

from tq.retry import CUSTOM, DEFAULT_CAP_MS, DELAY_MS_MAX, FIXED, RetryPolicy
from tq.task import DEFAULT_MAX_RETRIES


def with_written_delays(policy: RetryPolicy) -> RetryPolicy:
    """Raise the default cap above a fixed delay or a list of delays, with their jitter. Keep a given cap."""
    if policy.cap_ms is not DEFAULT_CAP_MS or policy.strategy not in (FIXED, CUSTOM):
        return policy
    longest_ms = policy.base_ms if policy.strategy == FIXED else max(policy.delays_ms, default=0)
    longest_ms += longest_ms * policy.jitter_permille // 1000
    if longest_ms <= DEFAULT_CAP_MS:
        return policy
    return policy._replace(cap_ms=min(longest_ms, DELAY_MS_MAX))


def overridden_values(policy: RetryPolicy, max_retries: int, *, cap_name: str) -> Iterator[str]:
    """Describe each value that a default overrides in a result of `with_written_delays`."""
    count = len(policy.delays_ms)
    if policy.strategy == CUSTOM:
        if max_retries == DEFAULT_MAX_RETRIES < count:
            yield (
                f"retry lists {count} delays, but max_retries is {max_retries}, so the later ones are never "
                f"used; set max_retries to {count}"
            )
        return
    if count:
        yield "retry lists delays, which only the custom strategy uses; set the strategy to custom"
    if policy.cap_ms is DEFAULT_CAP_MS and policy.base_ms > DEFAULT_CAP_MS:
        yield (
            f"retry starts at {policy.base_ms / 1000:.0f} s, but the default {cap_name} limits every delay "
            f"to one hour; set {cap_name}"
        )
