"""Alias of `tq.integrations.rustq.sync`, kept for programs written against 0.1.0."""

from tq.integrations.rustq.sync import CALL_SECONDS, Queue, Worker

__all__ = ["CALL_SECONDS", "Queue", "Worker"]
