"""Retry backoff. Uses only integer arithmetic, so that every replica computes the same delay."""

from hashlib import blake2b
from typing import Annotated, NamedTuple, TypeAlias

from tq.model.bounds import Bounds
from tq.model.limits import FACTOR_PERMILLE_MAX

EXPONENTIAL, FIXED, LINEAR, CUSTOM = 0, 1, 2, 3
STRATEGIES = ("exponential", "fixed", "linear", "custom")

DELAY_MS_MAX = 365 * 24 * 3600 * 1000
"""The longest retry delay, one year. A longer one is most likely a unit mistake."""
CUSTOM_DELAYS_MAX = 100
DEFAULT_CAP_S = 3600
DEFAULT_CAP_MS = DEFAULT_CAP_S * 1000
"""The default cap of an hour. Senders compare it by identity, to tell an omitted cap from a given one."""

DelayMs: TypeAlias = Annotated[int, Bounds(0, DELAY_MS_MAX)]


class RetryPolicy(NamedTuple):
    """Sets the delay after the n-th failure, in the broker's units. `tq.Retry` is easier to write.

    strategy: EXPONENTIAL is base * factor^(n-1), FIXED is base, LINEAR is base * n, and CUSTOM is the n-th of
    `delays_ms`, repeating the last.
    factor_permille: 2000 doubles the delay each time.
    cap_ms: maximum delay, including jitter. The default applies only to EXPONENTIAL and LINEAR, with a
    shorter base.
    jitter_permille: 100 spreads a delay over 90 % to 110 %.
    """

    strategy: Annotated[int, Bounds(0, len(STRATEGIES) - 1)] = EXPONENTIAL
    base_ms: DelayMs = 5_000
    factor_permille: Annotated[int, Bounds(1000, FACTOR_PERMILLE_MAX)] = 2_000
    cap_ms: DelayMs = DEFAULT_CAP_MS
    jitter_permille: Annotated[int, Bounds(0, 1000)] = 100
    delays_ms: Annotated[tuple[DelayMs, ...], Bounds(0, CUSTOM_DELAYS_MAX)] = ()


DEFAULT_RETRY = RetryPolicy()


def delay_ms(policy: RetryPolicy, failures: int, task_id: bytes) -> int:
    """Return the delay after `failures` failures (1 or more). Jitter is derived from the task id."""
    plain = min(_plain_ms(policy, failures), policy.cap_ms)
    if not policy.jitter_permille or not plain:
        return plain
    spread = plain * policy.jitter_permille // 1000
    return min(plain - spread + _hash(task_id, failures) % (2 * spread + 1), policy.cap_ms)


def _plain_ms(policy: RetryPolicy, failures: int) -> int:
    if policy.strategy == EXPONENTIAL:
        return _exponential_ms(policy, failures)
    if policy.strategy == LINEAR:
        return policy.base_ms * failures
    if policy.strategy == CUSTOM and policy.delays_ms:
        return policy.delays_ms[min(failures, len(policy.delays_ms)) - 1]
    return policy.base_ms


def _exponential_ms(policy: RetryPolicy, failures: int) -> int:
    delay = policy.base_ms
    for _ in range(failures - 1):
        # Stopping at the cap bounds both the loop and the size of the number.
        if delay >= policy.cap_ms or policy.factor_permille <= 1000:
            break
        delay = delay * policy.factor_permille // 1000
    return delay


def _hash(task_id: bytes, failures: int) -> int:
    digest = blake2b(task_id + failures.to_bytes(4, "big"), digest_size=8).digest()
    return int.from_bytes(digest, "big")
