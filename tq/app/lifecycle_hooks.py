"""Calls the functions of `@app.on_startup` and `@app.on_shutdown`."""

import inspect
from collections.abc import Callable


async def call_hook(hook: Callable[[], object]) -> None:
    """Call a hook on the event loop, which sync hooks may use. If it refuses to run there, use a thread."""
    try:
        result = hook()
    except Exception as error:
        if not _rejects_event_loop(error):
            raise
        import asyncio  # deferred: programs that only send do not need it

        result = await asyncio.to_thread(hook)
    if inspect.isawaitable(result):
        await result


def _rejects_event_loop(error: Exception) -> bool:
    """Whether this is the error that Django's ORM or asyncio raises when called inside a running loop."""
    if isinstance(error, RuntimeError):
        texts = ("from a running event loop", "loop is already running", "another loop is running")
        return any(text in str(error) for text in texts)
    return type(error).__name__ == "SynchronousOnlyOperation"
