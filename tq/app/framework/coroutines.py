"""Helpers for an integration that runs an async handler from a blocking task. It loads asyncio."""

from tq.app.nested_coroutine import run_until_stopped

__all__ = ["run_until_stopped"]
