"""Alias of `tq.integrations.rustq.aio`, kept for programs written against 0.1.0."""

from tq.integrations.rustq.aio import CALL_SECONDS, AsyncQueue, AsyncWorker

__all__ = ["AsyncQueue", "AsyncWorker", "CALL_SECONDS"]
