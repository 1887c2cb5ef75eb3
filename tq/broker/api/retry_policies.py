"""Completes the retry policies of REST and gRPC requests, whose senders can be warned only in the log."""

from __future__ import annotations

from tq.retry import RetryPolicy
from tq.retry_defaults import overridden_values, with_written_delays
from tq.telemetry.logs import get_logger

WARNINGS_MAX = 100
"""Senders choose the task types, so a process stops warning after this many."""

_log = get_logger("broker")
_warned: set[tuple[str, str]] = set()


def completed_policy(policy: RetryPolicy, task_type: str, max_retries: int) -> RetryPolicy:
    """Return the policy to submit, and warn once for each task type of a value that a default overrides."""
    policy = with_written_delays(policy)
    for text in overridden_values(policy, max_retries, cap_name="cap_seconds"):
        if (task_type, text) not in _warned and len(_warned) < WARNINGS_MAX:
            _warned.add((task_type, text))
            _log.warning("retry_overridden", text, task_type=task_type)
    return policy
