"""Token buckets per API key, per signed-in user or, with authentication off, per address.

A bucket holds one second of requests. A submit costs one token per task. A batch larger than the bucket
passes when the bucket is full and leaves it in debt, so the average rate still holds.

Worker requests are exempt: a throttled worker would lose its leases, and its slots already bound it.
"""

import ipaddress
from collections import OrderedDict
from collections.abc import Callable

from tq.broker.auth.permissions import caller_text
from tq.broker.token_bucket import Bucket
from tq.broker.token_bucket import Quota as Quota
from tq.errors import RateLimited
from tq.messages import (
    Request,
    Submit,
    SubmitWorkflow,
)
from tq.protocol.operations import requests_where
from tq.telemetry.logs import get_logger

BUCKETS_MAX = 10_000
"""The most buckets that are kept, beyond which the least recently used is evicted.

Users are counted separately.
"""
WARNING_INTERVAL_MS = 10_000

UNMETERED = requests_where(lambda operation: not operation.is_rate_limited)

_log = get_logger("broker")


class RateLimiter:
    """A broker's rate limits. Use it only from the event loop.

    `per_address` is the limit per second for callers without a key's limit, or None.
    """

    def __init__(self, now_ms: Callable[[], int], per_address: float | None = None) -> None:
        self._now_ms = now_ms
        self.per_address = per_address
        self._buckets: OrderedDict[str, Bucket] = OrderedDict()
        """The token buckets, by key name or by address. A broker never uses both."""
        self._user_buckets: OrderedDict[tuple[str, str], Bucket] = OrderedDict()
        """The users' buckets, by key name and user. They are apart, so that users cannot evict a key's."""
        self._next_warning_ms = 0

    def refuse(
        self, request: Request, *, name: str, rate_per_s: float | None, address: str, user: str = ""
    ) -> RateLimited | None:
        """Charge for the request, or return an error if the caller is over its limit."""
        if type(request) in UNMETERED:
            return None
        cost = max(1, len(request.tasks)) if isinstance(request, Submit) else 1
        if isinstance(request, SubmitWorkflow):
            cost = len(request.nodes) + len(request.compensation.nodes if request.compensation else ())
        return self.charge(cost, name=name, rate_per_s=rate_per_s, address=address, user=user)

    def charge(
        self, cost: int, *, name: str, rate_per_s: float | None, address: str, user: str = ""
    ) -> RateLimited | None:
        """Like `refuse`, for a given number of tokens."""
        bucket = self._bucket(name, rate_per_s, address, user)
        if bucket is None:
            return None
        wait_ms = bucket.take(cost, self._now_ms())
        if not wait_ms:
            return None
        if rate_per_s is not None:
            who, setting = caller_text(name, user), "the key's rate_limit_per_second"
        else:
            who, setting = f"address {address}", "auth.address_rate_limit_per_second"
        text = (
            f"{who} is limited to {bucket.rate_per_s:g} requests per second (each task of a batch counts); "
            f"try again in {wait_ms} ms, or raise {setting}"
        )
        if self._now_ms() >= self._next_warning_ms:
            self._next_warning_ms = self._now_ms() + WARNING_INTERVAL_MS
            _log.warning("rate_limited", text)
        return RateLimited(text, retry_after_ms=wait_ms)

    def quota(self, *, name: str, rate_per_s: float | None, address: str, user: str = "") -> Quota | None:
        """The caller's quota, or None if it is unlimited."""
        bucket = self._bucket(name, rate_per_s, address, user)
        return None if bucket is None else bucket.quota(self._now_ms())

    def _bucket(self, name: str, rate_per_s: float | None, address: str, user: str) -> Bucket | None:
        if rate_per_s is not None:
            if user:
                return self._user_bucket((name, user), rate_per_s)
            # The configuration bounds the number of keys, so they need no LRU order.
            bucket = self._buckets.get(name)
            if bucket is None or bucket.rate_per_s != rate_per_s:
                bucket = self._add(name, rate_per_s)
            return bucket
        if self.per_address is None or not address:
            return None
        network = _network_of(address)
        bucket = self._buckets.get(network) or self._add(network, self.per_address)
        self._buckets.move_to_end(network)
        return bucket

    def _user_bucket(self, subject: tuple[str, str], rate_per_s: float) -> Bucket:
        bucket = self._user_buckets.pop(subject, None)
        if bucket is None or bucket.rate_per_s != rate_per_s:
            bucket = Bucket(rate_per_s, self._now_ms())
        self._user_buckets[subject] = bucket
        if len(self._user_buckets) > BUCKETS_MAX:
            self._user_buckets.popitem(last=False)
        return bucket

    def _add(self, subject: str, rate_per_s: float) -> Bucket:
        bucket = self._buckets[subject] = Bucket(rate_per_s, self._now_ms())
        if len(self._buckets) > BUCKETS_MAX:
            self._buckets.popitem(last=False)
        return bucket


def _network_of(address: str) -> str:
    """Group IPv6 addresses by /64, since one client usually controls the whole prefix."""
    if ":" not in address:
        return address
    try:
        parsed = ipaddress.IPv6Address(address.partition("%")[0])
    except ValueError:
        return address
    if parsed.ipv4_mapped is not None:
        return str(parsed.ipv4_mapped)
    return str(ipaddress.IPv6Network((parsed, 64), strict=False))
