"""Alias of `tq.integrations.rustq.options`, kept for programs written against 0.1.0."""

from tq.integrations.rustq.options import (
    CONCURRENCY_MAX,
    DEFAULT_OPTIONS,
    DEFAULT_RETRIES,
    DEFAULT_WORKER,
    JobOptions,
    WorkerOptions,
)

__all__ = [
    "CONCURRENCY_MAX",
    "DEFAULT_OPTIONS",
    "DEFAULT_RETRIES",
    "DEFAULT_WORKER",
    "JobOptions",
    "WorkerOptions",
]
