"""Admits a namespace's large writes a few at a time, so that small ones never queue behind a burst.

1. A large write is admitted while fewer than WINDOW_BYTES of large writes are unanswered. Others wait in the
   order of their arrival, and the API server that holds them counts them towards its memory budget.
2. An admitted write counts until it is answered, even if its sender has left, because the log still has it.
3. Only requests that wait for nothing but the log are counted.
4. While the store or the journal is behind, no large write is admitted, and smaller ones count as large.
"""

from asyncio import get_running_loop
from collections import OrderedDict
from collections.abc import Callable
from functools import partial

from tq.broker.backend import ReplyCallback
from tq.broker.backpressure import Backpressure
from tq.errors import TqError
from tq.messages import Reply
from tq.protocol.operations import Idempotency, Resource, requests_where

LARGE_BYTES = 128 * 1024
"""The size from which a write counts as large, and must take turns with the other large ones."""
LARGE_BYTES_WHILE_BEHIND = 16 * 1024
WINDOW_BYTES = 8 * 1024 * 1024
"""The most bytes of large writes in flight, which is enough to keep the log busy.

A cloud volume writes them in about a third of a second.
"""
GATED = requests_where(lambda op: Resource.NEW_DATA in op.uses and op.idempotency is Idempotency.SAFE_WRITE)
"""The request types that must take turns if they are large: the writes that carry new data.

Those that are unsafe to repeat only name stored tasks, and may take many log entries.
"""


class BulkGate:
    """Makes large writes take turns. Use it only from the event loop."""

    def __init__(self, backpressure: Backpressure | None = None) -> None:
        self._backpressure = backpressure
        self._admitted_bytes = 0
        self._waiting: OrderedDict[Callable[[], None], None] = OrderedDict()

    @property
    def large_bytes(self) -> int:
        """The size from which a write must pass the gate."""
        return LARGE_BYTES_WHILE_BEHIND if self._is_behind else LARGE_BYTES

    @property
    def _is_behind(self) -> bool:
        return self._backpressure is not None and self._backpressure.holds_large_writes

    @property
    def is_open(self) -> bool:
        """Whether a write may enter without waiting."""
        return self._admitted_bytes < WINDOW_BYTES and not self._waiting and not self._is_behind

    @property
    def waiting_count(self) -> int:
        return len(self._waiting)

    def wait(self, on_turn: Callable[[], None]) -> None:
        """Call `on_turn` once the caller's write may enter. The gate must not be open."""
        self._waiting[on_turn] = None
        self._wait_if_behind()

    def withdraw(self, on_turn: Callable[[], None]) -> None:
        """Forget a sender that has left while it was waiting."""
        self._waiting.pop(on_turn, None)

    def enter(self, size: int, on_reply: ReplyCallback) -> ReplyCallback:
        """Count a write's bytes until the returned callback gets its reply."""
        self._admitted_bytes += size
        return partial(self._leave, size, on_reply)

    def _leave(self, size: int, on_reply: ReplyCallback, reply: Reply | TqError) -> None:
        self._admitted_bytes -= size
        if self._waiting:
            # Not at once: a submit is answered before its entry is applied, and no request may see that.
            get_running_loop().call_soon(self._admit_waiting)
        on_reply(reply)

    def _admit_waiting(self) -> None:
        while self._waiting and self._admitted_bytes < WINDOW_BYTES and not self._wait_if_behind():
            on_turn, _ = self._waiting.popitem(last=False)
            on_turn()

    def _wait_if_behind(self) -> bool:
        """Return whether the store or the journal is behind, and if so, go on admitting after that."""
        if self._backpressure is None or not self._backpressure.holds_large_writes:
            return False
        self._backpressure.wait(self._admit_waiting)
        return True
