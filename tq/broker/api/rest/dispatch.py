"""From an HTTP call to the service and back: who calls, every wait bounded, and how the caller stands with its limit."""

from __future__ import annotations

import asyncio
from typing import TypeVar, cast

from starlette.requests import HTTPConnection

from tq.broker.api.auth import bearer_of, recognise
from tq.broker.api.errors import with_task_ids
from tq.broker.api.rest.errors import HttpError, write_timeout
from tq.broker.auth.permissions import PERMISSION_OF, Permission, denial
from tq.broker.backend import Peer
from tq.broker.service import Caller, Service, Silent
from tq.errors import AuthenticationFailed, BadRequest, BrokerUnavailable, PayloadTooLarge, TqError
from tq.messages import GetTask, Reply, Request

CALL_S_MAX = 30.0
"""Longest wait for the service's answer. Only a disk that hangs or a cluster without a majority takes so long."""
CALLER = "tq.caller"
"""Where the caller of a request is found in its scope once it is known: the rate limit's headers are made from it."""
DISPATCHED = "tq.asked"
"""In the scope of a request that became a verb."""
NULL_PEER = Silent()

_OF_READS = (Permission.READ_TASKS, None)
"""What a verb takes that changes nothing. Of any other it is not known whether it happened when its answer does not come."""

_MALFORMED = (HttpError, BadRequest, PayloadTooLarge)

R = TypeVar("R", bound=Reply)


class RestDispatcher:
    """What handlers call. Raises TqError; handlers let it pass."""

    def __init__(self, service: Service, *, call_s_max: float) -> None:
        self._service = service
        self._call_s_max = call_s_max
        self._loop = asyncio.get_running_loop()

    async def call(
        self, request: HTTPConnection, verb: Request, kind: type[R], *, peer: Peer = NULL_PEER
    ) -> R:
        """Find out who calls and send one verb for them; `kind` is the reply class that belongs to it.

        peer: who is pushed to. Only the first verb of a request counts for the rate limit.
        """
        caller = await self.caller(request)
        if DISPATCHED in request.scope:
            caller = caller._replace(has_paid=True)
        request.scope[DISPATCHED] = True
        return await self.send(caller if peer is NULL_PEER else caller._replace(peer=peer), verb, kind)

    async def send(self, caller: Caller, verb: Request, kind: type[R]) -> R:
        """The reply. Raises OutcomeUnknown for a write, BrokerUnavailable for a read, that gets none in time."""
        waiter: asyncio.Future[Reply | TqError] = self._loop.create_future()

        def answer(reply: Reply | TqError) -> None:
            if not waiter.done():
                waiter.set_result(reply)

        self._service.handle(caller, verb, answer)
        wait_s = verb.wait_ms / 1000 if type(verb) is GetTask else 0
        timer = self._loop.call_later(self._call_s_max + wait_s, lambda: answer(self._overdue(verb)))
        try:
            reply = await waiter
        finally:
            timer.cancel()
        if isinstance(reply, TqError):
            raise with_task_ids(reply, verb)
        assert isinstance(reply, kind), f"{type(verb).__name__} was answered with {type(reply).__name__}"
        return reply

    def _overdue(self, verb: Request) -> TqError:
        if PERMISSION_OF[type(verb)] in _OF_READS:
            return BrokerUnavailable(f"no answer within {self._call_s_max:g} s; ask again")
        return write_timeout(self._call_s_max)

    async def caller(self, request: HTTPConnection, *, token: str | None = None) -> Caller:
        """Whoever holds the key of `Authorization: Bearer KEY`; nobody in particular while keys are off.

        token: the key, when it came another way. Raises AuthenticationFailed.
        """
        known = request.scope.get(CALLER)
        if isinstance(known, Caller):
            return known
        address = request.client.host if request.client else ""
        if token is None:
            token = parse_authorization(request.headers.getlist("authorization"))
        who = await recognise(self._service, token, address, wait_s_max=self._call_s_max)
        caller = request.scope[CALLER] = Caller(NULL_PEER, who, address)
        return caller

    async def authorize(
        self, request: HTTPConnection, verb: type[Request], *, token: str | None = None
    ) -> Caller:
        """The caller, once they may send this verb: for what is answered from elsewhere than the service.

        Raises AuthenticationFailed, PermissionDenied.
        """
        caller = await self.caller(request, token=token)
        if verb not in caller.principal.verbs:
            raise denial(caller.principal, verb)
        return caller

    async def check_quota(self, request: HTTPConnection) -> None:
        """Before work that is dear by itself: raises RateLimited when the caller could not pay for any request now."""
        caller = await self.caller(request)
        quota = self._service.quota(caller)
        if quota is not None and quota.remaining < 1 and (refusal := self._service.charge(caller)):
            raise refusal

    @property
    def asks_for_keys(self) -> bool:
        return self._service.asks_for_keys

    def is_key_valid(self, caller: Caller) -> bool:
        """False once the key has been withdrawn: a stream that was opened with it ends."""
        return self._service.knows(caller)

    def disconnect(self, peer: Peer) -> None:
        """A peer that watched tasks is done."""
        self._service.disconnected(peer)


def parse_authorization(authorization: list[str]) -> str:
    """The key in the Authorization headers of a request, empty when there is none. Raises AuthenticationFailed."""
    if len(authorization) > 1:
        raise AuthenticationFailed("send one header `Authorization: Bearer KEY`")
    return bearer_of(authorization[0] if authorization else "")


def charge_if_malformed(service: Service, scope: object, error: TqError | HttpError) -> TqError | HttpError:
    """What the caller is told of an error: RateLimited, when the request was malformed and that cannot be paid for."""
    found = cast("dict[str, object]", scope)
    caller = found.get(CALLER)
    if DISPATCHED in found or not isinstance(caller, Caller) or not isinstance(error, _MALFORMED):
        return error
    return service.charge(caller) or error


def rate_headers(service: Service, scope: object) -> list[tuple[bytes, bytes]]:
    """X-RateLimit-Limit, -Remaining and -Reset (seconds until all of it is there again); none without a limit."""
    caller = cast("dict[str, object]", scope).get(CALLER)
    quota = service.quota(caller) if isinstance(caller, Caller) else None
    if quota is None:
        return []
    return [
        (b"x-ratelimit-limit", f"{quota.limit:g}".encode()),
        (b"x-ratelimit-remaining", str(quota.remaining).encode()),
        (b"x-ratelimit-reset", str(-(-quota.reset_ms // 1000)).encode()),
    ]
