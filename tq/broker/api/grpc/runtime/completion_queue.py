"""Delivers the C core's events to the event loop in batches.

A thread blocks for the first event. The loop then drains the queue itself before the thread waits again, so a
busy loop is not woken per event and concurrent submits share a log entry.

While a reply is imminent, the thread stays parked for up to HOLD_S: waking it would take the GIL from the
disk thread.
"""

import asyncio
import threading
from collections.abc import Callable
from typing import Any

import grpc

from tq.broker.api.grpc.runtime import cygrpc
from tq.broker.api.grpc.runtime.cygrpc import Options, Stream
from tq.telemetry.logs import get_logger

_log = get_logger("grpc")

HOLD_S = 0.001
"""The longest that polling pauses while a reply is expected. A commit usually takes a quarter of it."""
EVENTS_PER_TURN_MAX = 64
"""Events handled before yielding to the event loop."""


class Runtime:
    """One completion queue and its thread. Every method and callback runs on the event loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._queue = cygrpc.completion_queue()
        self._drained = threading.Semaphore(0)
        self._expects_reply = False
        self._pause_timer: asyncio.TimerHandle | None = None
        self._ended: asyncio.Future[None] = loop.create_future()
        self._thread = threading.Thread(target=self._wait, name="grpc-events", daemon=True)
        self._thread.start()

    async def listen(
        self,
        address: str,
        credentials: grpc.ServerCredentials | None,
        options: Options,
        on_call: Callable[[Stream], None],
    ) -> cygrpc.Listener:
        """Start serving. Raises RuntimeError if the address cannot be bound."""
        return cygrpc.Listener(self._queue, address, credentials, options, on_call)

    def poll(self) -> None:
        """Run the callback of an operation that has already completed, if the runtime can."""
        event = cygrpc.ready_event(self._queue)
        if event is None:
            return
        if cygrpc.is_shutdown(event):
            self._end()
        else:
            self._dispatch(event)

    def expect_reply(self) -> None:
        """A hint that a reply is imminent, so that polling may pause briefly."""
        self._expects_reply = True

    def reply_sent(self) -> None:
        self._expects_reply = False
        if self._pause_timer is not None:
            self._pause_timer.cancel()
            self._pause_timer = None
            self._loop.call_soon(self._resume)

    async def close(self) -> None:
        """Release the runtime after all its listeners have shut down."""
        self._queue.shutdown()
        await self._ended
        self._thread.join()

    def _wait(self) -> None:
        """Wait for gRPC events and wake the event loop. Runs in the polling thread."""
        while True:
            event = cygrpc.next_event(self._queue)
            is_shutdown = cygrpc.is_shutdown(event)
            try:
                self._loop.call_soon_threadsafe(self._on_event, event)
            except RuntimeError:
                return  # the loop has closed
            if is_shutdown:
                return
            del event
            self._drained.acquire()

    def _on_event(self, event: Any) -> None:
        if self._drain(event):
            # Operations started just now may have completed by the next iteration.
            self._pause_or(lambda: self._loop.call_soon(self._poll_again))

    def _poll_again(self) -> None:
        event = cygrpc.ready_event(self._queue)
        if event is None:
            self._pause_or(self._drained.release)
        else:
            self._on_event(event)

    def _resume(self) -> None:
        """Resume polling after a reply."""
        event = cygrpc.ready_event(self._queue)
        if event is None or self._drain(event):
            self._pause_or(self._drained.release)

    def _pause_or(self, then: Callable[[], object]) -> None:
        """Call `then`, unless a reply is imminent and polling should pause."""
        if self._expects_reply:
            self._expects_reply = False
            self._pause_timer = self._loop.call_later(HOLD_S, self.reply_sent)
        else:
            then()

    def _drain(self, event: Any) -> bool:
        """Dispatch this event and the ready ones. False at shutdown, or if more remain for later."""
        for _ in range(EVENTS_PER_TURN_MAX):
            if cygrpc.is_shutdown(event):
                self._end()
                return False
            self._dispatch(event)
            event = cygrpc.ready_event(self._queue)
            if event is None:
                return True
        self._loop.call_soon(self._on_event, event)
        return False

    def _dispatch(self, event: Any) -> None:
        try:
            event.tag(event)
        except Exception as error:  # noqa: BLE001  other calls must continue
            _log.error("event_failed", "internal error in the gRPC server", exc_info=error)

    def _end(self) -> None:
        if not self._ended.done():
            self._ended.set_result(None)
        if self._pause_timer is not None:
            self._pause_timer.cancel()
            self._pause_timer = None
        # Unpark the thread, so that it sees the shutdown.
        self._drained.release()
