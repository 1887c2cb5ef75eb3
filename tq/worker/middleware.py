"""Alias of `tq.app.middleware`, kept for programs written against 0.1.0."""

from tq.app.middleware import AsyncCall, AsyncMiddleware, SyncCall, SyncMiddleware, wrap_async, wrap_sync

__all__ = ["AsyncCall", "AsyncMiddleware", "SyncCall", "SyncMiddleware", "wrap_async", "wrap_sync"]
