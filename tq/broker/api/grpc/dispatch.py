"""What every gRPC call goes through: bytes to a message, metadata to a caller, errors to a status.

Rules of the file:
- Messages are parsed here and not by grpc, which would answer bytes that are none with INTERNAL.
- A TqError becomes the status of `status_map` with its code, outcome and advice in trailing metadata. Anything else
  that is raised is a defect: it is logged, and the caller learns no more than INTERNAL.
- Bytes of requests under way count from the moment they are parsed until the call is over.

A call that is one verb, there and back, in callbacks: the way of most calls, and of all that come by the thousand.

A task, two futures and their turns of the loop are a third of what a submit costs here, and a good part of how long a
single one takes. What waits or streams is a coroutine (`calls`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any, Generic, NamedTuple, Protocol, TypeAlias, TypeVar
from urllib.parse import unquote

import grpc
from google.protobuf.message import DecodeError, Message

from tq.broker.admission import Admission
from tq.broker.api.auth import bearer_of, recognise
from tq.broker.api.errors import status_of, with_task_ids
from tq.broker.api.grpc.runtime.call import Call, CallOver, Handler, Prompt, TwoWay, UnaryRequestHandler
from tq.broker.auth.permissions import Principal, denial
from tq.broker.backend import Peer
from tq.broker.metrics.request_counters import Observer
from tq.broker.service import Caller, Service, Silent
from tq.errors import (
    AuthenticationFailed,
    BadRequest,
    BrokerUnavailable,
    OutcomeUnknown,
    PayloadTooLarge,
    TqError,
)
from tq.limits import FRAME_BYTES_MAX
from tq.messages import Push, Reply, Request
from tq.telemetry.logs import get_logger

_log = get_logger("grpc")

MESSAGE_BYTES_MAX = FRAME_BYTES_MAX
"""Longest message the door reads: one task of the largest payload with all its fields, as on the wire of TCP."""
DETAILS_CHARS_MAX = 1_000
"""The text of a status travels in a header, and headers are small."""
IDS_TOLD_MAX = 100
"""Of a submit whose outcome is unknown: with more than 8 KiB of metadata a client may lose the status itself."""
OVERLOAD_RETRY_MS = 1_000
"""What a caller is told to wait when the door has no room: for its bytes, its call or its stream."""

Context = Call
M = TypeVar("M", bound=Message)
Unary = Callable[[Context, bytes], Awaitable[Message]]


class Ending(Protocol):
    """Something that lasts and is told when the door closes: a stream, a wait."""

    def end(self, error: TqError) -> None:
        """Come to an end soon, with this error. Calling it twice is allowed."""
        ...


class Unread(Exception):
    """The client does not read, and nothing more can be told to it on this stream."""


class Calls:
    """The part of the door that its services share. All methods run on the event loop."""

    def __init__(self, service: Service, admission: Admission, observer: Observer) -> None:
        self.service = service
        self.limits = admission.limits
        self.observer = observer
        self.silent = Silent()
        self._bytes_in_flight = 0
        self._lasting: dict[Ending, Caller | None] = {}
        self._ended: TqError | None = None

    # ------------------------------------------------------------ who is it

    def admit(self, context: Context, then: Callable[[], None]) -> None:
        """Find out who makes a call by its metadata alone, at once when the key is known, and go on; or refuse it."""
        address = address_of(context)

        def known(who: Principal | TqError) -> None:
            if isinstance(who, TqError):
                self.refuse(context, who)
            else:
                context.caller = Caller(self.silent, who, address)
                then()

        try:
            self.check_room()
            context.headers = headers_of(context)
            token = token_of(context.headers)
        except TqError as error:
            self.refuse(context, error)
        else:
            self.service.authenticate(token, known, address)

    async def caller(self, context: Context, peer: Peer | None = None) -> Caller:
        """Who makes this call. peer: who is pushed to; None when nobody can be.

        Raises AuthenticationFailed, and BrokerUnavailable when too many keys are being checked.
        """
        if context.caller is not None:
            return context.caller._replace(peer=peer or self.silent)
        address = address_of(context)
        who = await recognise(self.service, token_of(headers_of(context)), address)
        return Caller(peer or self.silent, who, address)

    async def permit(self, context: Context, verb: type[Request], peer: Peer | None = None) -> Caller:
        """The same, once they may send this verb. Raises PermissionDenied, too."""
        caller = await self.caller(context, peer)
        if verb not in caller.principal.verbs:
            raise denial(caller.principal, verb)
        return caller

    # ------------------------------------------------------------ one call

    def unary(self, method: Unary) -> Handler:
        """A handler that answers with what the method returns, or with the error it raises."""

        async def serve(context: Context, data: bytes) -> None:
            self.take(len(data))
            try:
                context.answer((await method(context, data)).SerializeToString())
            except TqError as error:
                self.refuse(context, error)
            except Exception as error:  # noqa: BLE001  the top of a call
                self.confess(context, error)
            finally:
                self.give_back(len(data))

        return UnaryRequestHandler(serve)

    def streaming(
        self, method: Callable[[Context, bytes], Awaitable[None]], *, needs_key: bool = True
    ) -> Handler:
        """A handler of one request that writes what it has to say to the context."""

        async def serve(context: Context, data: bytes) -> None:
            await self.guard(context, method(context, data))

        return UnaryRequestHandler(serve, needs_key)

    def two_way(self, method: Callable[[Context], Awaitable[None]]) -> Handler:
        """A handler that reads from the context and writes to it."""

        async def serve(context: Context) -> None:
            await self.guard(context, method(context))

        return TwoWay(serve)

    async def guard(self, context: Context, work: Awaitable[None]) -> None:
        """Do it; what it raises becomes the status of the call."""
        try:
            await work
        except Unread as error:
            self.note_unread(context, str(error))
            raise CallOver from error
        except TqError as error:
            self.refuse(context, error)
        except Exception as error:  # noqa: BLE001  the top of a call
            self.confess(context, error)

    async def write(self, context: Context, data: bytes) -> None:
        """Send one message of a stream. Raises Unread when the client takes nothing for `unread_ms`."""
        seconds = self.limits.unread_ms / 1000
        try:
            async with asyncio.timeout(seconds):
                await context.write(data)
        except TimeoutError:
            raise Unread(f"a message of {len(data)} bytes was not read in {seconds:g} s") from None

    def note_unread(self, context: Context, text: str) -> None:
        """A call is cut because its caller does not read."""
        self.observer.rejections[BrokerUnavailable.code] += 1
        _log.warning("stream_cut", text, peer=context.peer())

    def refuse(self, context: Context, error: TqError) -> None:
        """End the call with the status, text and trailing metadata of an error."""
        self.observer.rejections[error.code] += 1
        _log.debug("request_refused", error.text, code=error.code)
        status = grpc.StatusCode[status_of(error).grpc]
        context.end(status, error.text[:DETAILS_CHARS_MAX], trailing_metadata_of(error))

    def confess(self, context: Context, error: Exception) -> None:
        """End the call for a defect of ours: the caller learns no more than that."""
        if isinstance(error, CallOver):
            raise error
        _log.error("call_failed", f"a defect in the gRPC door: {type(error).__name__}", exc_info=error)
        self.refuse(context, TqError("a defect in the broker; its log says more"))

    def take(self, size: int) -> None:
        """So many bytes of a request are under way."""
        self._bytes_in_flight += size

    def give_back(self, size: int) -> None:
        """They are not any more."""
        self._bytes_in_flight -= size

    @property
    def is_full(self) -> bool:
        """Whether all calls together hold more bytes than they may."""
        return self._bytes_in_flight > self.limits.bytes_in_flight_total_max

    def check_room(self) -> None:
        """Raises BrokerUnavailable when the door is full."""
        if self.is_full:
            raise BrokerUnavailable(
                "requests under way take as much memory as they may; try again",
                retry_after_ms=OVERLOAD_RETRY_MS,
            )

    def charged(self, caller: Caller, error: TqError) -> TqError:
        """What the caller is told of an error in its request, before that became a verb: RateLimited, when it cannot pay."""
        if isinstance(error, BadRequest | PayloadTooLarge):
            return self.service.charge(caller) or error
        return error

    # ------------------------------------------------------------ what lasts

    def hold(self, lasting: Ending, caller: Caller | None) -> None:
        """Tell it when the door closes, or the caller's key is withdrawn. Raises BrokerUnavailable once it closes.

        caller: None for what needs no key.
        """
        if self._ended is not None:
            raise self._ended
        self._lasting[lasting] = caller

    def release(self, lasting: Ending) -> None:
        self._lasting.pop(lasting, None)

    @property
    def lasting_count(self) -> int:
        """Streams and waits that are open."""
        return len(self._lasting)

    def sweep(self) -> None:
        """End what lasts with a key that does not hold any more."""
        for lasting, caller in list(self._lasting.items()):
            if caller is not None and not self.service.knows(caller):
                name = caller.principal.name
                lasting.end(
                    AuthenticationFailed(
                        f"the key {name!r} was withdrawn or changed; call again with another"
                    )
                )

    def announce(self, push: Push) -> None:
        """Push to whatever lasts and can be pushed to."""
        for caller in list(self._lasting.values()):
            if caller is not None:
                caller.peer.push(push)

    def end_all(self, error: TqError) -> None:
        """End whatever lasts, and let nothing more begin that would."""
        self._ended = error
        for lasting in list(self._lasting):
            lasting.end(error)


def parse(kind: type[M], data: bytes, calls: Calls | None = None) -> M:
    """The message in these bytes. Raises BadRequest; with `calls`, BrokerUnavailable when too much is under way."""
    if calls is not None:
        calls.check_room()
    try:
        return kind.FromString(data)
    except DecodeError as error:
        raise BadRequest(f"{len(data)} bytes that are no {kind.DESCRIPTOR.full_name}") from error


def trailing_metadata_of(error: TqError) -> tuple[tuple[str, str], ...]:
    """What a client can act on without reading the text. Values are ASCII, as metadata must be."""
    found = [("tq-code", error.code), ("tq-outcome", str(error.outcome))]
    if error.retry_after_ms:
        # The second is what the retry policies of gRPC's own clients look at.
        found += [
            (name, str(error.retry_after_ms)) for name in ("tq-retry-after-ms", "grpc-retry-pushback-ms")
        ]
    if error.leader:
        found.append(("tq-leader", error.leader))
    if isinstance(error, OutcomeUnknown) and 0 < len(error.task_ids) <= IDS_TOLD_MAX:
        found.append(("tq-task-ids", ",".join(error.task_ids)))
    return tuple(found)


def headers_of(context: Context) -> dict[str, str]:
    """The call's metadata; names are in lower case. Each look builds them anew, so look once."""
    return {str(name): str(value) for name, value in context.invocation_metadata()}


def token_of(headers: Mapping[str, str]) -> str:
    """The key in a call's metadata, empty when there is none. Raises AuthenticationFailed."""
    return bearer_of(headers.get("authorization", ""))


def address_of(context: Context) -> str:
    """The caller's host; grpc names it `ipv4:127.0.0.1:4711` or `ipv6:%5B::1%5D:4711`."""
    peer = context.peer()
    host = peer[peer.find(":") + 1 : peer.rfind(":")]
    return unquote(host).strip("[]") if "%" in host or "[" in host else host


class Errand(NamedTuple):
    """What takes more than one verb, or one of another peer. begin: gets the caller, and tells once how it ended, at once
    or later; it must not raise."""

    begin: Callable[[Caller, Callable[[Any], None]], None]


R = TypeVar("R", bound="Request | Errand")

Known: TypeAlias = "R | Message"
Late: TypeAlias = "Known[R] | TqError"
"""An error that a task raised would hold the task and the call until they are collected."""
Asked: TypeAlias = "Known[R] | asyncio.Future[Late[R]]"
Ask: TypeAlias = "Callable[[M, Mapping[str, str]], Asked[R]]"
Tell: TypeAlias = "Callable[[R, Any], Message]"
Excuse: TypeAlias = Callable[[TqError], "Message | TqError | None"]


def exchange(
    calls: Calls,
    kind: type[M],
    ask: Ask[M, R],
    tell: Tell[R],
    *,
    needs: type[Request] | None = None,
    excuse: Excuse | None = None,
) -> Prompt:
    """The handler.

    ask: from the message and the call's metadata to the verb or errand, or to the answer if that is known already; raises
    TqError. A future of one of these, the error too, when it takes long. tell: from the verb and its reply to the answer.
    needs: a verb that the caller may send, or the call is refused before `ask`. excuse: what is told of a failure of the verb:
    an answer, status OK, or another error; None: as it is.
    """

    def begin(call: Call, data: bytes) -> None:
        _Exchange(calls, call, len(data), ask, tell, needs, excuse).begin(kind, data)

    return Prompt(begin)


class _Exchange(Generic[M, R]):
    """One call."""

    __slots__ = ("_ask", "_call", "_calls", "_excuse", "_needs", "_size", "_tell", "_verb")

    def __init__(
        self,
        calls: Calls,
        call: Call,
        size: int,
        ask: Ask[M, R],
        tell: Tell[R],
        needs: type[Request] | None,
        excuse: Excuse | None,
    ) -> None:
        self._calls, self._call, self._size = calls, call, size
        self._ask, self._tell, self._needs, self._excuse = ask, tell, needs, excuse
        self._verb: R

    def begin(self, kind: type[M], data: bytes) -> None:
        self._calls.take(self._size)
        try:
            self._calls.check_room()
        except TqError as error:
            self._refuse(error)
            return
        caller = self._call.caller
        assert caller is not None, "nobody is asked for a request before it is known who they are"
        self._go_on(caller, partial(self._read, kind, data, caller.principal))

    def _read(self, kind: type[M], data: bytes, who: Principal) -> Asked[R]:
        if self._needs is not None and self._needs not in who.verbs:
            raise denial(who, self._needs)
        return self._ask(parse(kind, data), self._call.headers)

    def _go_on(self, caller: Caller, asked: Callable[[], Asked[R] | TqError]) -> None:
        """Do what was asked for, once that is known."""
        try:
            verb = asked()
        except TqError as error:
            self._refuse(self._calls.charged(caller, error))
            return
        except Exception as error:  # noqa: BLE001  the top of a call
            self._confess(error)
            return
        if isinstance(verb, TqError):
            self._refuse(self._calls.charged(caller, verb))
            return
        if isinstance(verb, Message):
            self._answer(verb)
            return
        if isinstance(verb, asyncio.Future):
            verb.add_done_callback(
                lambda done: None if done.cancelled() else self._go_on(caller, done.result)
            )
            return
        self._verb = verb
        if isinstance(verb, Errand):
            verb.begin(caller, self._replied)
        else:
            self._calls.service.handle(caller, verb, self._replied)

    def _replied(self, reply: Reply | Exception) -> None:
        """Called by the engine, which takes what is raised for its own defect."""
        try:
            if not isinstance(reply, Exception):
                self._answer(self._tell(self._verb, reply))
                return
            if not isinstance(reply, TqError):
                self._confess(reply)
                return
            told = self._excuse(reply) if self._excuse is not None else None
            if isinstance(told, Message):
                self._answer(told)
            else:
                self._refuse(with_task_ids(told or reply, self._verb))
        except Exception as error:  # noqa: BLE001  the top of a call
            self._confess(error)

    def _answer(self, message: Message) -> None:
        data = message.SerializeToString()
        self._calls.give_back(self._size)
        self._call.answer(data)

    def _refuse(self, error: TqError) -> None:
        self._calls.give_back(self._size)
        self._calls.refuse(self._call, error)

    def _confess(self, error: Exception) -> None:
        self._calls.give_back(self._size)
        self._calls.confess(self._call, error)
