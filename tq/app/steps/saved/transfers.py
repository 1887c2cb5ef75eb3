"""Writes and reads the offloaded values of a run, as part of an exchange."""

import asyncio
import inspect
from collections.abc import Callable
from typing import Any

from tq.app.control import EndedByLostObject, EndedByTransfer
from tq.app.steps.exchanges import EndRun, Exchange
from tq.app.steps.keys import Key
from tq.app.values.object_store import ObjectLost, OffloadFailed, start_thread


def transfer[T](key: Key, work: Callable[[], T]) -> Exchange[T]:
    """Run `work`, which blocks on the object store, as an exchange.

    If the store fails, the run ends, because that is not a step's failure.
    """
    value: T = yield _Transfer(key, work)
    return value


class _Transfer[T]:
    """An upload or download that an exchange yields in place of a request to the broker.

    If it is repeated after a cancellation, it goes on waiting for the same transfer.
    """

    def __init__(self, key: Key, work: Callable[[], T]) -> None:
        self._key = key
        self._work = work
        self._started: asyncio.Future[T] | None = None

    def __call__(self, client: Any) -> Any:
        if not inspect.iscoroutinefunction(client.call):
            return self._run()
        self._started = self._started or asyncio.wrap_future(start_thread(self._run))
        return asyncio.shield(self._started)

    def _run(self) -> T:
        try:
            return self._work()
        except OffloadFailed as error:
            cls = EndedByLostObject if isinstance(error, ObjectLost) else EndedByTransfer
            ending = cls(f"{self._key}: {error.text}")
            ending.reason = error._reason
            raise EndRun(ending) from None
