"""uvicorn's httptools protocol, plus the size and time limits that uvicorn leaves to a reverse proxy.

httptools parses everything it is given, so input is fed to it one request at a time. That bounds the headers,
and keeps pipelined requests in the socket buffer until their turn.

Timeouts are checked by the server's periodic sweep, so requests need no timers of their own. The sweep must
not raise: the broker stops on an exception in a timer callback.
"""

import asyncio
import re
import weakref
from enum import Enum, auto
from functools import partial
from typing import Protocol, cast

from httptools import HttpParserError, HttpParserUpgrade
from uvicorn.config import Config
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol
from uvicorn.server import ServerState

from tq.broker.admission.limits import Limits
from tq.broker.api.rest.dispatch import CHARGE
from tq.broker.api.rest.errors import EVENT_STREAM, ErrorResponder, HttpError, request_timeout
from tq.broker.output.budget import SMALL_BYTES, OutputBudget
from tq.errors import BadRequest, TqError

HEAD_BYTES_MAX = 16 * 1024
"""Limit on the request line and headers. Large enough for a signed token."""
CHUNKS_MAX, CHUNK_BYTES_MIN = 2_000, 64
"""Beyond CHUNKS_MAX, chunks must average CHUNK_BYTES_MIN: each one costs a callback on the event loop."""
_HEAD_END = re.compile(rb"\n\r?\n")
_OTHER_UPGRADE = re.compile(rb"\n(?i:upgrade:(?![ \t]*websocket[ \t]*\r))[^\r\n]*\r(?=\n[^ \t])")
_PROBE = re.compile(rb"(?:GET|HEAD) (?:/ns/[^/ ]+)?/(?:livez|readyz|leaderz|health|api/v1/health|metrics) ")
_EVENT_SOURCE = re.compile(rb"GET [^ ?]*/stream[ ?].*\n(?i:accept): *" + EVENT_STREAM.encode(), re.DOTALL)
_CONTINUE = b"HTTP/1.1 100 "
_CHUNKED = b"transfer-encoding: chunked\r\n\r\n"
"""How uvicorn ends the headers of a response without a length."""


class Phase(Enum):
    FRESH = auto()
    """Nothing has been received yet."""
    IDLE = auto()
    """Between requests, under uvicorn's keep-alive timer."""
    HEAD = auto()
    BODY = auto()
    DISCARDING = auto()
    """The response was sent before the body arrived."""
    RESPONDING = auto()
    REJECTED = auto()
    """A final error was sent, and input is ignored."""


class ConnectionOwner(Protocol):
    """The part of `RestServer` that connections use."""

    config: Config
    state: ServerState
    limits: Limits
    output: OutputBudget
    errors: ErrorResponder

    def make_room_to_refuse(self) -> bool: ...

    def now_ms(self) -> int: ...

    def has_neighbours(self) -> bool: ...

    def charge(self, transport: asyncio.Transport, namespace: str) -> TqError | None: ...

    def namespace_of(self, transport: asyncio.Transport) -> str: ...

    def mark_rejected(self, connection: HttpConnection) -> None: ...

    def admit(self, connection: HttpConnection) -> TqError | None: ...

    def mark_idle(self, connection: HttpConnection) -> None: ...

    def mark_busy(self, connection: HttpConnection) -> None: ...

    def on_closed(self, connection: asyncio.Protocol, transport: asyncio.Transport) -> None: ...


class HttpConnection(HttpToolsProtocol):
    def __init__(self, owner: ConnectionOwner) -> None:
        self._owner = owner
        # A request's scope must not form a cycle with its connection.
        self._charge_weakly = partial(_charge_if_open, weakref.ref(self))
        self.refusal: TqError | None = None
        """The error to send, if the server is full.

        Sent in response to anything but a health probe or a scrape.
        """
        self._is_rejected = False
        self._is_last_request = False
        self._is_in_body = False
        self._unparsed = b""
        self._body_bytes_left: int | None = 0  # None for a chunked body
        self._body_bytes = self._chunks = self._framing_bytes = 0
        self._last_phase: tuple[Phase, object] = (Phase.FRESH, None)
        self._phase_since_ms = owner.now_ms()
        self._slow_reader = SlowReaderDetector()

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        # Not earlier: the parser forms a cycle, and a failed TLS handshake calls no `connection_lost`.
        super().__init__(self._owner.config, self._owner.state, {})
        super().connection_made(transport)
        self._output = _ResponseBuffer(transport, self._owner.output)
        # A pipelined request waits until the previous responses are read, so that they cannot add up.
        transport.set_write_buffer_limits(SMALL_BYTES)
        self.refusal = self._owner.admit(self)
        if self.refusal is not None and not self._owner.make_room_to_refuse():
            self._is_rejected = True
            transport.abort()

    def connection_lost(self, error: Exception | None) -> None:
        super().connection_lost(error)
        self._unset_keepalive_if_required()
        self._unparsed = b""
        self._owner.on_closed(self, self.transport)

    def resume_writing(self) -> None:
        super().resume_writing()
        if self._unparsed:
            self.loop.call_soon(self._resume_parsing)

    def _resume_parsing(self) -> None:
        if not self.transport.is_closing():
            self.flow.resume_reading()
            self._parse()

    def data_received(self, data: bytes | memoryview) -> None:
        if self._is_rejected:
            return
        if self.refusal is not None and not self._is_last_request:
            if _PROBE.match(data):
                # A full broker is still alive, so it serves one probe per connection.
                self._is_last_request = True
            elif self._owner.has_neighbours():
                self.refusal = None  # `_charge` decides once the namespace is known
            else:
                self._reject(self.refusal, as_event=_EVENT_SOURCE.match(data) is not None)
                return
        self._unparsed += data
        self._parse()

    def _parse(self) -> None:
        try:
            while self._unparsed:
                if self._is_in_body:
                    self._feed_body()
                elif self.flow.write_paused or (self.cycle is not None and not self.cycle.response_complete):
                    self.flow.pause_reading()
                    return
                elif not self._feed_head():
                    return
        except HttpParserUpgrade:
            if self._should_upgrade():
                # An EventSocket takes over the transport, and gets its connection_lost.
                self._owner.mark_busy(self)
                self.handle_websocket_upgrade()
                self.parser = None  # type: ignore[assignment]  # as `connection_lost` would, to end a cycle
            else:
                self._reject(_malformed("only WebSocket upgrades are supported"))
        except HttpParserError as error:
            self._on_parser_error(error)
        except BadRequest as error:
            self._reject(error)

    def _feed_head(self) -> bool:
        """Parse the request line and headers. Return False if they are incomplete."""
        self._unset_keepalive_if_required()
        data = self._unparsed
        if not data[:1].isalpha():
            raise _malformed("illegal request line")
        end = _HEAD_END.search(data, 0, HEAD_BYTES_MAX)
        if end is None:
            if len(data) >= HEAD_BYTES_MAX:
                raise _malformed(f"the headers are larger than {HEAD_BYTES_MAX} bytes")
            return False
        head, self._unparsed = data[: end.end()], data[end.end() :]
        if head.count(b"\n") != head.count(b"\r\n"):  # bare LF, as shell scripts send
            head = head.replace(b"\r\n", b"\n").replace(b"\n", b"\r\n")
        # httptools skips the body of any upgrade request, and Java's client offers h2c by default.
        self.parser.feed_data(_OTHER_UPGRADE.sub(b"", head))
        return True

    def _feed_body(self) -> None:
        size = self._body_bytes_left or len(self._unparsed)
        data, self._unparsed = self._unparsed[:size], self._unparsed[size:]
        if self._body_bytes_left:
            self._body_bytes_left -= len(data)
        self._framing_bytes += len(data)
        self.parser.feed_data(data)
        if self._is_in_body and self._framing_bytes > HEAD_BYTES_MAX:
            raise _malformed(f"the trailers are larger than {HEAD_BYTES_MAX} bytes")
        if not self._is_in_body:
            self._body_bytes_left = 0

    def _on_parser_error(self, error: HttpParserError) -> None:
        if self._body_bytes_left is None and not self._is_in_body:
            # Input follows a chunked body, and httptools does not say at which offset. Respond and
            # close; a pipelining client resends its unanswered requests (RFC 9112, 9.3.2).
            self.shutdown()
        elif isinstance(error.__context__, BadRequest):
            self._reject(error.__context__)
        else:
            self._reject(_malformed("illegal request target" if error.__context__ else str(error)))

    def _reject(self, error: TqError | HttpError, *, as_event: bool = False) -> None:
        """Send a final error. The client then disconnects, or the sweep aborts the connection."""
        has_responded = self.phase is Phase.DISCARDING
        self._is_rejected, self._unparsed = True, b""
        self._owner.mark_rejected(self)
        if self.cycle is not None:
            self.cycle.disconnected = True
            self.cycle.message_event.set()
        if self.transport.is_closing():  # the client may have left since the sweep began
            return
        if not has_responded:
            self.transport.write(self._owner.errors.raw(error, as_event=as_event))
        if self.transport.can_write_eof():
            # With unread input, close() would reset the connection and lose the response.
            self.transport.write_eof()
        else:
            self.transport.close()

    # Parser and uvicorn callbacks

    def on_message_begin(self) -> None:
        if self._body_bytes_left is None:
            raise _malformed("pipelined after a chunked body")
        super().on_message_begin()
        cast("dict[str, object]", self.scope)[CHARGE] = self._charge_weakly

    def _charge(self, namespace: str) -> TqError | None:
        refusal = self._owner.charge(self.transport, namespace)
        if refusal is not None:
            self.cycle.keep_alive = False
        return refusal

    def on_header(self, name: bytes, value: bytes) -> None:
        if not self._is_in_body:  # trailers must not become headers
            super().on_header(name, value.rstrip(b" \t"))

    def on_headers_complete(self) -> None:
        length = _body_length(self.headers, self.parser.get_http_version())
        super().on_headers_complete()
        if self.parser.should_upgrade():
            return
        self._is_in_body, self._body_bytes_left = True, length
        self._body_bytes = self._chunks = self._framing_bytes = 0
        self.cycle.transport = cast("asyncio.Transport", self._output)
        if self._is_last_request:
            self.cycle.keep_alive = False

    def on_body(self, body: bytes) -> None:
        self._chunks += 1
        self._body_bytes += len(body)
        self._framing_bytes = 0
        if self._chunks > CHUNKS_MAX and self._body_bytes < self._chunks * CHUNK_BYTES_MIN:
            raise _malformed(
                f"the body has chunks of {self._body_bytes // self._chunks} bytes; send larger ones"
            )
        super().on_body(body)

    def on_message_complete(self) -> None:
        if not self._is_in_body:
            return
        super().on_message_complete()
        self._is_in_body = False
        if not self.cycle.response_complete:
            self._owner.mark_busy(self)

    def on_response_complete(self) -> None:
        self._output.end()
        super().on_response_complete()
        if not self._is_in_body and not self.transport.is_closing():
            self._owner.mark_idle(self)
            self._parse()

    # Called by the server

    @property
    def phase(self) -> Phase:
        if self._is_rejected:
            return Phase.REJECTED
        if self._is_in_body:
            return Phase.DISCARDING if self.cycle.response_complete else Phase.BODY
        if self.cycle is not None and not self.cycle.response_complete:
            return Phase.RESPONDING
        if self._unparsed:
            return Phase.RESPONDING if self.flow.write_paused else Phase.HEAD
        return Phase.FRESH if self.cycle is None else Phase.IDLE

    @property
    def is_sending(self) -> bool:
        """Whether a body is arriving at the minimum rate or faster."""
        elapsed_ms = self._owner.now_ms() - self._phase_since_ms
        rate = self._owner.limits.receive_bytes_per_s_min
        return self.phase is Phase.BODY and self._body_bytes * 1000 >= elapsed_ms * rate

    def evict(self) -> None:
        """Abort a connection that has no complete request, to admit another."""
        self._is_rejected = True
        self._owner.mark_busy(self)
        self.transport.abort()

    def sweep(self, now_ms: int) -> None:
        """Close the connection if its phase has timed out or the client is not reading."""
        phase = self.phase
        if self._slow_reader.has_timed_out(self.transport, self._owner, now_ms):
            self.transport.abort()
        elif (phase, self.cycle) != self._last_phase:
            self._last_phase, self._phase_since_ms = (phase, self.cycle), now_ms
        elif now_ms - self._phase_since_ms > self._timeout_ms(phase):
            if phase in (Phase.HEAD, Phase.BODY):
                self._reject(request_timeout("the request did not arrive in time"))
            elif phase is Phase.FRESH:
                self.transport.close()
            else:
                self.transport.abort()

    def _timeout_ms(self, phase: Phase) -> float:
        limits = self._owner.limits
        if phase in (Phase.FRESH, Phase.HEAD):
            return limits.handshake_ms
        if phase is Phase.BODY:
            return limits.handshake_ms + self._body_bytes * 1000 / limits.receive_bytes_per_s_min
        if phase in (Phase.DISCARDING, Phase.REJECTED):
            return limits.linger_ms
        return float("inf")


def _charge_if_open(reference: weakref.ref[HttpConnection], namespace: str) -> TqError | None:
    connection = reference()
    return None if connection is None else connection._charge(namespace)


def _malformed(reason: str) -> BadRequest:
    return BadRequest(f"invalid HTTP/1.1 request: {reason}")


def _body_length(headers: list[tuple[bytes, bytes]], version: str) -> int | None:
    """Return the body's length, or None if it is chunked. Makes the header checks that httptools omits."""
    hosts = 0
    length: int | None = 0
    for name, value in headers:
        if name == b"host":
            hosts += 1
        elif name == b"content-length":
            length = int(value)
        elif name == b"transfer-encoding":
            if value.lower() != b"chunked":
                raise _malformed("only Transfer-Encoding: chunked is supported")
            length = None
    if hosts > 1 or (not hosts and version != "1.0"):
        raise _malformed("exactly one Host header is required")
    return length


class _ResponseBuffer:
    """Joins uvicorn's header and body writes into one system call. A chunked response is not held."""

    def __init__(self, transport: asyncio.Transport, output: OutputBudget) -> None:
        self._transport = transport
        self._output = output
        self._parts: list[bytes] = []
        self._is_streaming = False
        self.is_closing = transport.is_closing

    def write(self, data: bytes) -> None:
        if not self._parts and data.endswith(_CHUNKED):
            self._is_streaming = True
        self._parts.append(data)
        if self._is_streaming or data.startswith(_CONTINUE):
            self.flush()

    def flush(self) -> None:
        parts, self._parts = self._parts, []
        if parts and not self.is_closing():
            data = b"".join(parts)
            self._output.charge(len(data))
            self._transport.write(data)

    def end(self) -> None:
        self.flush()
        self._is_streaming = False

    def close(self) -> None:
        self.flush()
        self._transport.close()


class SlowReaderDetector:
    """Tracks, between sweeps, whether a client reads its responses."""

    def __init__(self) -> None:
        self._since_ms = -1
        self._left_bytes = 0

    def has_timed_out(self, transport: asyncio.Transport, owner: ConnectionOwner, now_ms: int) -> bool:
        """Whether output has been pending for `unread_ms` with almost no progress."""
        limits, waiting = owner.limits, transport.get_write_buffer_size()
        if not waiting:
            self._since_ms = -1
        elif self._since_ms < 0 or self._left_bytes - waiting >= limits.unread_bytes_min:
            self._since_ms, self._left_bytes = now_ms, waiting
        else:
            self._left_bytes = max(self._left_bytes, waiting)
            return now_ms - self._since_ms > owner.output.unread_ms(limits.unread_ms)
        return False
