"""Steps shared by gRPC calls: parsing, authentication, namespaces, memory accounting and error statuses.

Messages are parsed here because grpcio would report malformed bytes as INTERNAL. A TqError becomes a status
with trailing metadata. Any other exception is logged and reported as INTERNAL.

Calls that map to one request use callbacks (`unary_handler`), because a task and its futures would add a
third to the cost of a submit. Calls that wait or stream are coroutines.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, NamedTuple, Protocol
from urllib.parse import unquote

import grpc
from google.protobuf.message import DecodeError, Message

from tq.broker.admission.limits import Admission
from tq.broker.api.auth import authenticate_token, bearer_of, select_service
from tq.broker.api.errors import status_of, with_task_ids
from tq.broker.api.grpc.precheck import CHECKED_BYTES_MIN, check_item_counts
from tq.broker.api.grpc.runtime.call import (
    INTERNAL_ERROR,
    BidirectionalHandler,
    Call,
    CallbackHandler,
    CallEnded,
    Handler,
    UnaryRequestHandler,
)
from tq.broker.api.stream_peer import StreamPeer
from tq.broker.auth.permissions import Principal
from tq.broker.backend import Peer
from tq.broker.garbage import drop_tracebacks
from tq.broker.metrics.request_counters import RequestCounters
from tq.broker.service import Caller, NullPeer, Service
from tq.broker.shares import Shares
from tq.errors import (
    AuthenticationFailed,
    BadRequest,
    BrokerUnavailable,
    OutcomeUnknown,
    PayloadTooLarge,
    TqError,
)
from tq.messages import Push, Reply, Request
from tq.model.limits import FRAME_BYTES_MAX
from tq.model.namespaces import DEFAULT_NAMESPACE, name_error
from tq.telemetry.logs import get_logger

_log = get_logger("grpc")

MESSAGE_BYTES_MAX = FRAME_BYTES_MAX
"""The largest message, which is as large as a TCP frame."""
DETAILS_CHARS_MAX = 1_000
"""The status text is sent in a header, so it must be short."""
REPORTED_IDS_MAX = 100
"""Task ids reported for an unknown outcome. Clients may drop a status with over 8 KiB of metadata."""
OVERLOAD_RETRY_MS = 1_000
NAMESPACE_METADATA = "tq-namespace"

Context = Call
Unary = Callable[[Context, bytes], Awaitable[Message]]


class LongLivedCall(Protocol):
    """A stream or long poll, which must end at shutdown."""

    def end(self, error: TqError) -> None:
        """End the call soon with this error. Idempotent."""
        ...


class ClientNotReading(Exception):
    """The client has stopped reading the stream."""


class GrpcDispatcher:
    """The state shared by the server's services. Use it only on the event loop."""

    def __init__(self, service: Service, admission: Admission, counters: RequestCounters) -> None:
        """Take the service of `default`. Handlers send requests to their call's own, `Call.service`."""
        self.default_service = service
        self.limits = admission.limits
        self.counters = counters
        self.null_peer = NullPeer()
        self._in_flight = Shares(admission.limits.bytes_in_flight_total_max)
        self._open_calls: dict[LongLivedCall, Caller | None] = {}
        self._ended: TqError | None = None

    # Authentication

    def admit(self, context: Context, then: Callable[[], None]) -> None:
        """Authenticate a call from its metadata, select its namespace and call `then`; or reject it."""
        address = address_of(context)

        def known(principal: Principal | TqError) -> None:
            if isinstance(principal, TqError):
                self.refuse(context, principal)
            else:
                context.caller = Caller(self.null_peer, principal, address)
                self.default_service.select(principal, named, selected, address)

        def selected(service: Service | TqError) -> None:
            if isinstance(service, TqError):
                self.refuse(context, service)
            elif refusal := _bind(context, service, named) or self.refuse_if_full(service.namespace):
                self.refuse(context, refusal)
            else:
                then()

        try:
            context.headers = headers_of(context)
            token, named = token_of(context.headers), _namespace_of(context, context.headers)
        except TqError as error:
            self.refuse(context, error)
        else:
            self.default_service.authenticate(token, known, address)

    async def caller(self, context: Context, peer: Peer | None = None) -> Caller:
        """Authenticate the call and select its namespace. `peer` receives its pushes.

        Raises AuthenticationFailed, or the errors of `Service.select`.
        """
        if context.caller is not None:
            return context.caller._replace(peer=peer or self.null_peer)
        address, headers = address_of(context), headers_of(context)
        token, named = token_of(headers), _namespace_of(context, headers)
        principal = await authenticate_token(self.default_service, token, address)
        service = await select_service(self.default_service, principal, named, address)
        if refusal := _bind(context, service, named):
            raise refusal
        return Caller(peer or self.null_peer, principal, address)

    async def permit(self, context: Context, request: type[Request], peer: Peer | None = None) -> Caller:
        """Like `caller`, but raises PermissionDenied unless it may send this type of request."""
        caller = await self.caller(context, peer)
        context.service.require(caller, request)
        return caller

    # Handlers

    def unary(self, method: Unary) -> Handler:
        """A handler that answers with what the method returns, or with the error it raises."""

        async def serve(context: Context, data: bytes) -> None:
            self.reserve_bytes(context.namespace, len(data))
            try:
                if refusal := self.refuse_if_full(context.namespace, len(data)):
                    raise refusal
                context.respond((await method(context, data)).SerializeToString())
            except TqError as error:
                self.refuse(context, error)
            except Exception as error:  # noqa: BLE001  fail only this call
                self.fail_internally(context, error)
            finally:
                self.release_bytes(context.namespace, len(data))

        return UnaryRequestHandler(serve)

    def streaming(
        self, method: Callable[[Context, bytes], Awaitable[None]], *, needs_key: bool = True
    ) -> Handler:
        """A server-streaming handler."""

        async def serve(context: Context, data: bytes) -> None:
            await self.guard(context, method(context, data))

        return UnaryRequestHandler(serve, needs_key)

    def bidirectional(self, method: Callable[[Context], Awaitable[None]]) -> Handler:
        """A bidirectional streaming handler."""

        async def serve(context: Context) -> None:
            await self.guard(context, method(context))

        return BidirectionalHandler(serve)

    async def guard(self, context: Context, work: Awaitable[None]) -> None:
        """Await `work` and convert its exception to the call's status."""
        try:
            await work
        except ClientNotReading as error:
            self.note_unread(context, str(error))
            raise CallEnded from error
        except TqError as error:
            self.refuse(context, error)
        except Exception as error:  # noqa: BLE001  fail only this call
            self.fail_internally(context, error)

    async def write(self, context: Context, data: bytes) -> None:
        """Write a message. Raises if the client does not read it within `unread_ms`."""
        seconds = self.limits.unread_ms / 1000
        try:
            async with asyncio.timeout(seconds):
                await context.write(data)
        except TimeoutError:
            raise ClientNotReading(f"a message of {len(data)} bytes was not read in {seconds:g} s") from None

    def note_unread(self, context: Context, text: str) -> None:
        """Count and log a call that is reset because its client does not read."""
        self.counters.rejections[BrokerUnavailable.code] += 1
        _log.warning("stream_cut", text, peer=context.peer())

    def refuse(self, context: Context, error: TqError) -> None:
        """End the call with the status, text and trailing metadata of an error."""
        self.counters.rejections[error.code] += 1
        _log.debug("request_refused", error.text, code=error.code)
        status = grpc.StatusCode[status_of(error).grpc]
        context.end(status, error.text[:DETAILS_CHARS_MAX], trailing_metadata_of(error))
        drop_tracebacks(error)

    def fail_internally(self, context: Context, error: Exception) -> None:
        """Log an internal error and end the call without details."""
        if isinstance(error, CallEnded):
            raise error
        _log.error("call_failed", f"a gRPC handler raised {type(error).__name__}", exc_info=error)
        self.refuse(context, TqError(INTERNAL_ERROR))

    def reserve_bytes(self, namespace: str, size: int) -> None:
        """Count bytes against the in-flight limit."""
        self._in_flight.add(namespace, size)

    def release_bytes(self, namespace: str, size: int) -> None:
        self._in_flight.add(namespace, -size)

    def refuse_if_full(self, namespace: str, own_bytes: int = 0) -> BrokerUnavailable | None:
        """Return an error if the in-flight limit is exceeded, unless the namespace is within its share."""
        if not self._in_flight.is_full_for(namespace, own_bytes):
            return None
        return BrokerUnavailable(
            "requests in flight have reached the broker's memory limit; try again",
            retry_after_ms=OVERLOAD_RETRY_MS,
        )

    def charged(self, caller: Caller, error: TqError) -> TqError:
        """Count a malformed request against the caller's rate limit, and return the error to send."""
        if isinstance(error, BadRequest | PayloadTooLarge):
            return self.default_service.charge(caller) or error
        return error

    # Streams and long polls

    def register_stream(self, open_call: LongLivedCall, caller: Caller | None) -> None:
        """Register a call to be ended at shutdown or when its key is revoked.

        `caller` is None if it needs no key. Raises BrokerUnavailable during shutdown.
        """
        if self._ended is not None:
            raise self._ended
        self._open_calls[open_call] = caller

    def unregister_stream(self, open_call: LongLivedCall) -> None:
        self._open_calls.pop(open_call, None)

    @contextmanager
    def connected(self, context: Context, stream: LongLivedCall, caller: Caller) -> Iterator[None]:
        """Register a stream, and count it as one of its namespace's connections.

        Raises TooManyConnections, NamespaceNotFound or BrokerUnavailable.
        """
        connection = StreamPeer(stream.end)
        if refusal := context.service.connect(connection):
            raise refusal
        try:
            self.register_stream(stream, caller)
            yield
        finally:
            self.unregister_stream(stream)
            context.service.disconnected(connection)

    @property
    def open_stream_count(self) -> int:
        """Streams and waits that are open."""
        return len(self._open_calls)

    def sweep(self) -> None:
        """End the calls whose key has been revoked."""
        for open_call, caller in list(self._open_calls.items()):
            if caller is not None and not self.default_service.is_key_valid(caller):
                name = caller.principal.name
                open_call.end(
                    AuthenticationFailed(f"API key {name!r} was revoked or changed; call again with another")
                )

    def announce(self, push: Push) -> None:
        """Send a push to every open stream and long poll."""
        for caller in list(self._open_calls.values()):
            if caller is not None:
                caller.peer.push(push)

    def end_all(self, error: TqError) -> None:
        """End all streams and long polls, and reject new ones."""
        self._ended = error
        for open_call in list(self._open_calls):
            open_call.end(error)


def parse[M: Message](cls: type[M], data: bytes) -> M:
    """Parse a message, or raise BadRequest."""
    if len(data) >= CHECKED_BYTES_MIN:
        check_item_counts(cls, data)
    return parse_checked(cls, data)


def _named_in(cls: type[Message], data: bytes) -> dict[str, object]:
    """Return the id or name in a small request that is about to be denied, for the audit log."""
    if len(data) < CHECKED_BYTES_MIN:
        with suppress(DecodeError):
            fields = cls.FromString(data).ListFields()
            return {
                field.name: value for field, value in fields if field.name in ("task_id", "scope", "name")
            }
    return {}


def parse_checked[M: Message](cls: type[M], data: bytes) -> M:
    """Parse a message whose items have been counted, or raise BadRequest."""
    try:
        return cls.FromString(data)
    except DecodeError as error:
        raise BadRequest(f"{len(data)} bytes are not a valid {cls.DESCRIPTOR.full_name}") from error


def trailing_metadata_of(error: TqError) -> tuple[tuple[str, str], ...]:
    """The machine-readable fields of an error, as ASCII metadata."""
    found = [("tq-code", error.code), ("tq-outcome", str(error.outcome))]
    if error.retry_after_ms:
        # gRPC's built-in retry policies read the second name.
        found += [
            (name, str(error.retry_after_ms)) for name in ("tq-retry-after-ms", "grpc-retry-pushback-ms")
        ]
    if error.leader:
        found.append(("tq-leader", error.leader))
    if isinstance(error, OutcomeUnknown) and 0 < len(error.task_ids) <= REPORTED_IDS_MAX:
        found.append(("tq-task-ids", ",".join(error.task_ids)))
    return tuple(found)


def headers_of(context: Context) -> dict[str, str]:
    """The call's metadata by lower-case name. It is rebuilt on every call of this function."""
    return {str(name): str(value) for name, value in context.invocation_metadata()}


def token_of(headers: Mapping[str, str]) -> str:
    """The key in a call's metadata, empty when there is none. Raises AuthenticationFailed."""
    return bearer_of(headers.get("authorization", ""))


def _namespace_of(context: Context, headers: Mapping[str, str]) -> str:
    """The namespace that a call names, empty when it names none. Raises BadRequest."""
    named = headers.get(NAMESPACE_METADATA)
    if named is None:
        return ""
    if any(name == NAMESPACE_METADATA and value != named for name, value in context.invocation_metadata()):
        raise BadRequest(f"the metadata {NAMESPACE_METADATA} names several namespaces; send one")
    # An empty value is probably an unset variable, and must not mean `default`.
    if error := name_error(named):
        raise BadRequest(f"{NAMESPACE_METADATA}: {error.text}")
    return named


def _bind(context: Context, service: Service, named: str) -> TqError | None:
    """Repeat the namespace in the response, so that a client can tell that it was understood."""
    if named or service.namespace != DEFAULT_NAMESPACE:
        context.set_response_metadata(((NAMESPACE_METADATA, service.namespace),))
    return context.bind(service)


def address_of(context: Context) -> str:
    """The caller's host; grpc names it `ipv4:127.0.0.1:4711` or `ipv6:%5B::1%5D:4711`."""
    peer = context.peer()
    host = peer[peer.find(":") + 1 : peer.rfind(":")]
    return unquote(host).strip("[]") if "%" in host or "[" in host else host


class CompoundOperation(NamedTuple):
    """A call that needs more than one request. `begin` reports the result once and must not raise."""

    begin: Callable[[Service, Caller, Callable[[Any], None]], None]


type Decoded[R] = R | Message
type DecodedOrError[R] = Decoded[R] | TqError
"""A decoded request, or its error as a value.

Raising the error would keep the asyncio task and the call alive until garbage collection.
"""
type DecodeResult[R] = Decoded[R] | asyncio.Future[DecodedOrError[R]]
type Decoder[M, R] = Callable[[M, Mapping[str, str]], DecodeResult[R]]
type Encoder[R] = Callable[[R, Any], Message]
type ErrorMapper = Callable[[TqError], Message | TqError | None]


def unary_handler[M: Message, R: Request | CompoundOperation](
    calls: GrpcDispatcher,
    cls: type[M],
    decode: Decoder[M, R],
    encode: Encoder[R],
    *,
    needs: type[Request] | None = None,
    map_error: ErrorMapper | None = None,
) -> CallbackHandler:
    """Build a callback-based handler for a unary method.

    decode: maps the message and metadata to a request, an operation or the final response, or to a future of
    one. Raises TqError.
    encode: maps the request and its reply to the response.
    needs: the request type whose permission is checked before decoding.
    map_error: may replace a failure with a response or another error.
    """

    def begin(call: Call, data: bytes) -> None:
        _UnaryCall(calls, call, len(data), decode, encode, needs, map_error).begin(cls, data)

    return CallbackHandler(begin)


class _UnaryCall[M: Message, R: Request | CompoundOperation]:
    """The handling of one gRPC call that has a single request and response."""

    __slots__ = ("_decode", "_call", "_calls", "_map_error", "_needs", "_size", "_encode", "_request")

    def __init__(
        self,
        calls: GrpcDispatcher,
        call: Call,
        size: int,
        decode: Decoder[M, R],
        encode: Encoder[R],
        needs: type[Request] | None,
        map_error: ErrorMapper | None,
    ) -> None:
        self._calls, self._call, self._size = calls, call, size
        self._decode, self._encode, self._needs, self._map_error = decode, encode, needs, map_error
        self._request: R

    def begin(self, cls: type[M], data: bytes) -> None:
        self._calls.reserve_bytes(self._call.namespace, self._size)
        if refusal := self._calls.refuse_if_full(self._call.namespace, self._size):
            self._refuse(refusal)
            return
        caller = self._call.caller
        assert caller is not None, "the request is read only after authentication"
        self._execute(caller, partial(self._read, cls, data, caller))

    def _read(self, cls: type[M], data: bytes, caller: Caller) -> DecodeResult[R]:
        if self._needs is not None and self._needs not in caller.principal.request_types:
            self._call.service.require(caller, self._needs, _named_in(cls, data))
        return self._decode(parse(cls, data), self._call.headers)

    def _execute(self, caller: Caller, decoded: Callable[[], DecodeResult[R] | TqError]) -> None:
        """Execute the decoded request."""
        try:
            request = decoded()
        except TqError as error:
            self._refuse(self._calls.charged(caller, error))
            return
        except Exception as error:  # noqa: BLE001  fail only this call
            self._fail(error)
            return
        if isinstance(request, TqError):
            self._refuse(self._calls.charged(caller, request))
            return
        if isinstance(request, Message):
            self._respond(request)
            return
        if isinstance(request, asyncio.Future):
            request.add_done_callback(
                lambda done: None if done.cancelled() else self._execute(caller, done.result)
            )
            return
        self._request = request
        if isinstance(request, CompoundOperation):
            request.begin(self._call.service, caller, self._replied)
        else:
            self._call.service.handle_in_turn(caller, request, self._size, self._replied)

    def _replied(self, reply: Reply | Exception) -> None:
        """Send the reply. Must not raise, because the engine treats an exception here as fatal."""
        try:
            if not isinstance(reply, Exception):
                self._respond(self._encode(self._request, reply))
                return
            if not isinstance(reply, TqError):
                self._fail(reply)
                return
            mapped = self._map_error(reply) if self._map_error is not None else None
            if isinstance(mapped, Message):
                self._respond(mapped)
            else:
                self._refuse(with_task_ids(mapped or reply, self._request))
        except Exception as error:  # noqa: BLE001  fail only this call
            self._fail(error)

    def _respond(self, message: Message) -> None:
        data = message.SerializeToString()
        self._calls.release_bytes(self._call.namespace, self._size)
        self._call.respond(data)

    def _refuse(self, error: TqError) -> None:
        self._calls.release_bytes(self._call.namespace, self._size)
        self._calls.refuse(self._call, error)

    def _fail(self, error: Exception) -> None:
        self._calls.release_bytes(self._call.namespace, self._size)
        self._calls.fail_internally(self._call, error)
