"""Alias of `tq.integrations.rustq.backoff`, kept for programs written against 0.1.0."""

from tq.integrations.rustq.backoff import (
    DEFAULT_BACKOFF,
    DELAY_MS_CAP,
    NANOS_PER_MS,
    NANOS_PER_SECOND,
    SECONDS_MAX,
    BackoffStrategy,
    Kind,
)

__all__ = [
    "BackoffStrategy",
    "DEFAULT_BACKOFF",
    "DELAY_MS_CAP",
    "Kind",
    "NANOS_PER_MS",
    "NANOS_PER_SECOND",
    "SECONDS_MAX",
]
