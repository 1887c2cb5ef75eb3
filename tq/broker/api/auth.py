"""Awaitable authentication and namespace selection for the REST, gRPC and metrics servers."""

import asyncio
from copy import copy
from functools import partial
from http import HTTPStatus

from tq.broker.api.errors import status_of
from tq.broker.auth.permissions import Principal, denial
from tq.broker.metrics.exporter import Exporter
from tq.broker.metrics.request_counters import RequestCounters
from tq.broker.service import Service
from tq.errors import AuthenticationFailed, BrokerUnavailable, TqError
from tq.messages import GetStats
from tq.model.limits import TOKEN_CHARS_MAX
from tq.telemetry.logs import get_logger
from tq.telemetry.metrics_server import REQUEST_WAIT_S, ScrapeRejection, ScrapeVerdict

WAIT_S_MAX = 30.0
"""The longest wait for a key check, which can take seconds with many hashes and a long queue."""


async def authenticate_token(
    service: Service, token: str, address: str, *, wait_s_max: float = WAIT_S_MAX, accepts_proxy: bool = False
) -> Principal:
    """Return the token's principal. Raises AuthenticationFailed, or BrokerUnavailable under overload."""
    verdict: _Verdict[Principal] = _Verdict()
    service.authenticate(token, verdict, address, accepts_proxy=accepts_proxy)
    found = verdict.found or await verdict.later(wait_s_max, "the key")
    if isinstance(found, TqError):
        raise copy(found)  # the error itself would form a cycle with this frame
    return found


async def select_service(
    service: Service, who: Principal, named: str, address: str, *, wait_s_max: float = WAIT_S_MAX
) -> Service:
    """Return the service of the caller's namespace. Raises the errors of `Service.select`."""
    verdict: _Verdict[Service] = _Verdict()
    service.select(who, named, verdict, address)
    found = verdict.found or await verdict.later(wait_s_max, "the namespace")
    if isinstance(found, TqError):
        raise copy(found)  # the error itself would form a cycle with this frame
    return found


def bearer_of(authorization: str) -> str:
    """Extract the key from an Authorization header, or "" if it is empty. Raises AuthenticationFailed."""
    if not authorization:
        return ""
    scheme, _, token = authorization.partition(" ")
    token = token.strip()
    if scheme.lower() != "bearer" or not token:
        raise AuthenticationFailed("send one header `Authorization: Bearer KEY`")
    if len(token) > TOKEN_CHARS_MAX:
        raise AuthenticationFailed(f"a key has at most {TOKEN_CHARS_MAX} characters")
    return token


class _Verdict[T]:
    """Receives the result of a key or namespace check. It creates a future only if it must wait."""

    def __init__(self) -> None:
        self.found: T | TqError | None = None
        self._waiter: asyncio.Future[T | TqError] | None = None

    def __call__(self, found: T | TqError) -> None:
        self.found = found
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(found)

    async def later(self, wait_s_max: float, subject: str) -> T | TqError:
        """Wait for the bcrypt check of an uncached key, or for the leader's list of namespaces."""
        self._waiter = asyncio.get_running_loop().create_future()
        try:
            async with asyncio.timeout(wait_s_max):
                return await self._waiter
        except TimeoutError:
            return BrokerUnavailable(f"{subject} could not be checked in time; try again")


_log = get_logger("metrics")


class ScrapeGate:
    """Authenticates scrapes of the metrics port as the REST port does.

    A key with read_tasks sees the metrics of the namespaces that it may use.
    """

    def __init__(self, service: Service, counters: RequestCounters, exporter: Exporter) -> None:
        self._service = service
        self._counters = counters
        self._exporter = exporter

    async def __call__(self, authorization: str, address: str) -> ScrapeVerdict:
        try:
            # Reply before the metrics server's own timeout closes the connection.
            who = await authenticate_token(
                self._service, bearer_of(authorization), address, wait_s_max=REQUEST_WAIT_S / 2
            )
            if GetStats not in who.request_types:
                raise denial(who, GetStats)
            await select_service(self._service, who, "", address, wait_s_max=REQUEST_WAIT_S / 4)
        except TqError as error:
            self._counters.rejections[error.code] += 1
            _log.debug("request_refused", error.text, code=error.code)
            return ScrapeRejection(HTTPStatus(status_of(error).http), error.text)
        return partial(self._exporter.render_for, reach=who.namespace)
