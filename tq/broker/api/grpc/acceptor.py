"""One gRPC port: routes calls to their handlers, and enforces call limits and timeouts."""

import asyncio
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import suppress

import grpc

from tq.broker.api.grpc.dispatch import OVERLOAD_RETRY_MS, GrpcDispatcher
from tq.broker.api.grpc.runtime.call import Call, CallEnded, Handler
from tq.broker.api.grpc.runtime.completion_queue import Runtime
from tq.broker.api.grpc.runtime.cygrpc import Listener, Options, Stream
from tq.broker.api.grpc.runtime.response_limit import ResponseLimit
from tq.broker.output.budget import CONGESTED_UNREAD_MS, SMALL_BYTES
from tq.broker.shares import Shares
from tq.errors import BadRequest, BrokerUnavailable, RateLimited

SLOW_MAX = 32
"""The most requests that may take longer than one sweep interval to arrive.

This many of the largest size fill the memory budget.
"""
CONGESTED_BYTES_PER_MS = 1_000
"""The rate at which a large message is assumed to be read while the server is congested.

grpcio reports no progress within a message.
"""


class Acceptor:
    """Accepts gRPC calls, within the broker's limits.

    Call `serve`, `listen` and `stop`, in that order, on the event loop.
    """

    _listener: Listener

    def __init__(
        self, runtime: Runtime, calls: GrpcDispatcher, *, calls_max: int, now_s: Callable[[], float]
    ) -> None:
        """Prepare to accept. `calls_max` limits concurrent calls, and `now_s` returns wall time."""
        self.runtime = runtime
        self._shared = calls
        self.output = calls.default_service.output
        self.output.add_gauge(lambda: ((call.namespace, call.unread_bytes) for call in self._calls))
        self.admit = calls.admit
        self.refuse = calls.refuse
        self._slots = Shares(calls_max)
        self._has_neighbours = calls.default_service.has_neighbours
        self.now_s = now_s
        self._handlers: dict[bytes, Handler] = {}
        self._calls: dict[Call, bool] = {}
        """The calls in arrival order, each with whether it counts towards a namespace's share of the port."""
        self._responses = ResponseLimit(
            calls.limits.out_max_bytes, take=calls.reserve_bytes, give_back=calls.release_bytes
        )
        self.reserve_response = self._responses.add
        self._stalled: dict[Call, tuple[bool, int]] = {}
        """The calls that waited for their peer at the last sweep: whether for it to read, and since when."""
        self._unread: dict[tuple[Call, int], int] = {}
        """Since when each message has been unread, as of the last sweep.

        Keyed by (call, its count of writes).
        """
        self._none_idle = False
        """Whether no call is waiting for its request, and so none can be evicted.

        Cached until the next sweep.
        """
        self._stopped: asyncio.Future[None] | None = None

    def serve(self, service: str, handlers: Mapping[str, Handler]) -> None:
        """Add a service, with a handler for each method's name."""
        for name, handler in handlers.items():
            self._handlers[f"/{service}/{name}".encode()] = handler

    async def listen(self, address: str, credentials: grpc.ServerCredentials | None, options: Options) -> int:
        """Start serving and return the port. Raises RuntimeError if the address cannot be bound."""
        self._listener = await self.runtime.listen(address, credentials, options, self._accepted)
        return self._listener.port

    @property
    def calls_count(self) -> int:
        """Accepted calls in flight."""
        return len(self._calls)

    @property
    def unread_bytes(self) -> int:
        """Bytes of large responses that clients have not read."""
        return self._responses.bytes_total

    async def stop(self, grace_s: float) -> None:
        """Stop accepting calls, and cancel those still in flight after `grace_s`. Idempotent."""
        if self._stopped is None:
            self._stopped = self._listener.shutdown()
        try:
            async with asyncio.timeout(grace_s):
                await asyncio.shield(self._stopped)
        except TimeoutError:
            self._listener.cancel_calls()
            for call in tuple(self._calls):
                call.abandon()
            await asyncio.shield(self._stopped)

    def charge(self, call: Call) -> RateLimited | None:
        if self._calls.get(call, True):
            return None
        self._calls[call] = True
        self._slots.add(call.namespace, 1)
        is_over = self._slots.is_full_for(call.namespace, 1) and self._has_neighbours()
        return self._too_many() if is_over else None

    def on_finished(self, call: Call) -> None:
        if self._calls.pop(call, False):
            self._slots.add(call.namespace, -1)
        self._responses.drop(call)
        self._listener.replenish()

    def sweep(self, now_ms: int) -> None:
        """Time out stalled calls and watch the rest for disconnects. Run it about once per second."""
        self._none_idle = False
        stalled: dict[Call, tuple[bool, int]] = {}
        for call in tuple(self._calls):
            call.watch()
            if call.awaits_request or call.awaits_reader:
                found = call.awaits_reader, now_ms
                known = self._stalled.get(call, found)
                stalled[call] = known if known[0] == found[0] else found
        self._stalled = stalled
        self._refuse_slow(now_ms)
        for call, (has_to_read, since_ms) in stalled.items():
            self._end_if_due(call, has_to_read, now_ms - since_ms)
        self._free_output(now_ms)

    def _free_output(self, now_ms: int) -> None:
        """While the output budget is congested, reset the calls whose message stays unread."""
        messages = [(call, call.writes) for call in self._calls if call.unread_bytes > SMALL_BYTES]
        self._unread = {message: self._unread.get(message, now_ms) for message in messages}
        if not messages or not self.output.is_congested:
            return
        for (call, _), since_ms in self._unread.items():
            if now_ms - since_ms >= CONGESTED_UNREAD_MS + call.unread_bytes // CONGESTED_BYTES_PER_MS:
                text = "a message is unread, and other clients are waiting for broker.memory_budget_bytes"
                with suppress(CallEnded):
                    self._shared.note_unread(call, text)
                call.reset()

    def _refuse_slow(self, now_ms: int) -> None:
        """Limit slow uploads, because grpcio does not report how much of them it has buffered.

        The oldest authenticated calls of each namespace continue, so that some always finish.
        """
        slow = [
            call
            for call, (has_to_read, since_ms) in self._stalled.items()
            if not has_to_read and since_ms < now_ms
        ]
        counts: Counter[str] = Counter()
        ranks = {}
        for call in slow:
            counts[call.namespace] += call.caller is not None
            ranks[call] = call.caller is None, counts[call.namespace]
        slow.sort(key=ranks.__getitem__)
        for call in slow[SLOW_MAX:]:
            text = f"the limit of {SLOW_MAX} slow uploads is reached; try again"
            self.refuse(call, BrokerUnavailable(text, retry_after_ms=OVERLOAD_RETRY_MS))

    def _end_if_due(self, call: Call, has_to_read: bool, waited_ms: int) -> None:
        limits = self._shared.limits
        if has_to_read and waited_ms >= limits.unread_ms:
            self._shared.note_unread(call, f"a response was not read in {limits.unread_ms / 1000:g} s")
            call.reset()
        elif not has_to_read and waited_ms >= limits.idle_ms:
            self.refuse(call, BadRequest(f"the request did not arrive in {limits.idle_ms / 1000:g} s"))

    def _evict_idle(self) -> bool:
        """Reject the call that has waited longest for its request. False if there is none."""
        if self._none_idle:
            return False
        idle = next((call for call in self._calls if call.awaits_request), None)
        if idle is None:
            self._none_idle = True
            return False
        self.refuse(idle, self._too_many())
        return True

    def _accepted(self, stream: Stream) -> None:
        call = Call(stream, self._handlers.get(stream.method), self)
        if self._stopped is not None:
            self.refuse(call, BrokerUnavailable("the broker stopped"))
        elif (
            len(self._calls) >= self._slots.limit and not self._may_decide_later() and not self._evict_idle()
        ):
            self.refuse(call, self._too_many())
        else:
            self._calls[call] = False
            call.begin()

    def _may_decide_later(self) -> bool:
        """Whether a call on a full port may stay until its namespace is known.

        With several namespaces, `charge` then decides.
        """
        held_max = max(self._slots.limit, self._slots.total) + self._shared.limits.refusals_max
        return self._has_neighbours() and len(self._calls) < held_max

    def _too_many(self) -> RateLimited:
        text = f"the limit of {self._slots.limit} concurrent calls is reached; wait for one, or use batches"
        return RateLimited(text, retry_after_ms=OVERLOAD_RETRY_MS)
