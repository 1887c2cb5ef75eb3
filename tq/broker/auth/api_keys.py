"""Authenticate API keys against the configured bcrypt hashes.

- Tokens are cached only as digests keyed with a per-process secret, so neither memory nor timing reveals
  them.
- An uncached token is checked against every hash in a thread, one token at a time. The queue is bounded and
  served round robin by host, so a flood of wrong keys delays only its sender.
- Checks have a low priority only during such a flood. On a busy machine, they then outlast a handshake.
- Concurrent requests with the same token share one check.
- Replacing the keys clears the cache and repeats the checks in progress. Unchanged keys keep their Principal
  object, which is how revocation is detected. A signed-in user's Principal refers to its key's.
- Repeated failures from one host are answered after a delay, to slow down guessing.
"""

import asyncio
import hashlib
import threading
import time
from collections import OrderedDict, deque
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import NamedTuple, TypeAlias

import bcrypt

from tq.broker.auth.permissions import BUSY_RETRY_MS, AuthCallback, Principal
from tq.errors import AuthenticationFailed, BrokerUnavailable, TqError
from tq.host import lower_thread_priority
from tq.model.credentials import masked_repr
from tq.panics import failures
from tq.telemetry.logs import get_logger

THREADS = 1
"""The threads that check keys. More would let a flood of wrong keys occupy every core of a small machine."""
NICENESS = 15
"""The niceness of the checking threads.

On a saturated machine this leaves a flood of wrong keys about 3 % of a core.
"""
FLOOD_KEYS = 10
FLOOD_S = 120.0
"""The period in which FLOOD_KEYS wrong keys count as a flood. One program with a revoked key stays below."""
WAITING_MAX = 256
WAITING_PER_HOST_MAX = 16
"""Distinct keys that one host may present at once."""

_log = get_logger("broker")


class KeyCheck(NamedTuple):
    """A token to verify. `on_done` gets the matching hash's index, or -1, on the event loop."""

    token: bytes
    hashes: Sequence[bytes]
    on_done: Callable[[int], None]

    def __repr__(self) -> str:
        return masked_repr(self, "token")


class KeyCheckQueue:
    """The queue of bcrypt checks. Use it only from the event loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop, now_s: Callable[[], float] = time.monotonic) -> None:
        self._loop = loop
        self._now_s = now_s
        # There are two pools, because a thread may not raise its priority again.
        self._threads = ThreadPoolExecutor(THREADS, "key-check")
        self._flood_threads = ThreadPoolExecutor(
            THREADS, "key-check", initializer=lower_thread_priority, initargs=(NICENESS,)
        )
        self._wrong_keys_at_s: deque[float] = deque(maxlen=FLOOD_KEYS)
        self._waiting: OrderedDict[str, deque[KeyCheck]] = OrderedDict()
        self._waiting_count = 0
        self._running = 0
        self._is_closed = threading.Event()

    def add(self, check: KeyCheck, host: str) -> bool:
        """Queue a check, or return False if the queue is full."""
        host_queue = self._waiting.get(host)
        is_full = self._waiting_count >= WAITING_MAX or (
            host_queue is not None and len(host_queue) >= WAITING_PER_HOST_MAX
        )
        if is_full or self._is_closed.is_set():
            return False
        if host_queue is None:
            host_queue = self._waiting[host] = deque()
        host_queue.append(check)
        self._waiting_count += 1
        self._start_next()
        return True

    def close(self) -> None:
        """Drop the queued checks without calling back or waiting."""
        self._is_closed.set()
        self._waiting.clear()
        for threads in (self._threads, self._flood_threads):
            threads.shutdown(wait=False, cancel_futures=True)

    def _start_next(self) -> None:
        """Start checks on free threads, round robin by host."""
        while self._waiting and self._running < THREADS:
            host, host_queue = self._waiting.popitem(last=False)
            check = host_queue.popleft()
            if host_queue:
                self._waiting[host] = host_queue
            self._waiting_count -= 1
            self._running += 1
            threads = self._flood_threads if self._is_flooded() else self._threads
            threads.submit(self._verify, check)

    def _is_flooded(self) -> bool:
        return len(self._wrong_keys_at_s) == FLOOD_KEYS and self._now_s() - self._wrong_keys_at_s[0] < FLOOD_S

    def _verify(self, check: KeyCheck) -> None:
        """Compare a token with the hashes, in the check thread."""
        found = -1
        for position, key_hash in enumerate(check.hashes):
            if self._is_closed.is_set():
                return
            if _matches(check.token, key_hash):
                found = position
                break
        with suppress(RuntimeError):  # the loop has closed
            self._loop.call_soon_threadsafe(self._on_verified, check, found)

    def _on_verified(self, check: KeyCheck, found: int) -> None:
        self._running -= 1
        if found < 0:
            self._wrong_keys_at_s.append(self._now_s())
        if not self._is_closed.is_set():
            check.on_done(found)
            self._start_next()


def _matches(token: bytes, key_hash: bytes) -> bool:
    try:
        return bcrypt.checkpw(token, key_hash)  # constant-time comparison; releases the GIL
    except failures():  # some versions of bcrypt panic
        _log.error(
            "key_hash_unusable",
            "a configured key hash is not a bcrypt hash; generate one with tq-admin hash-key",
        )
        return False


TOKEN_BYTES_MAX = 72
"""The longest token. bcrypt ignores anything beyond this length."""
REFUSED_MS = 30_000
"""How long a wrong token is cached."""
REFUSED_MAX = 4_096
"""The size of the cache of wrong tokens."""
SHARING_MAX = 10_000
"""The most callers that may wait for one check."""

REFUSALS_AT_ONCE = 20
"""Failures per host and second that are answered without delay."""
REFUSAL_DELAY_MS = 1_000
"""The least delay of a failure beyond REFUSALS_AT_ONCE. It limits each connection to one guess per second."""
REFUSAL_STEPS = 64
"""In how many steps the delays of failed logins are spread, between the minimum and twice that."""
DELAYED_MAX = 10_000
"""Beyond this many delayed failures, further ones are answered at once."""
HOSTS_MAX = 1_024
"""The most hosts whose failed logins are counted. The oldest is evicted."""

Later: TypeAlias = Callable[[float, Callable[[], None]], object]
"""The signature of `loop.call_later`."""


class Key(NamedTuple):
    """One key of the configuration."""

    who: Principal
    key_hash: bytes


class KeyAccess:
    """Authenticates callers by their API keys, when `auth.enabled` is true.

    Only the event loop's thread may call it.
    """

    is_open = False

    def __init__(
        self,
        keys: Sequence[Key],
        checks: KeyCheckQueue,
        now_ms: Callable[[], int],
        *,
        secret: bytes,
        later: Later,
    ) -> None:
        """Take the keys. `now_ms` is the monotonic clock, and `secret` 16 to 64 random bytes."""
        self._failures = _FailureThrottle(now_ms, later)
        self._keys = tuple(keys)
        self._checks = checks
        self._now_ms = now_ms
        self._secret = secret
        self._accepted: dict[bytes, Principal] = {}
        self._refused: OrderedDict[bytes, int] = OrderedDict()
        self._waiting: dict[bytes, list[AuthCallback]] = {}
        self._by_name = {key.who.name: key.who for key in self._keys}

    def authenticate(self, token: str, verdict: AuthCallback, address: str = "") -> None:
        if not token:
            text = "this broker requires an API key (--api-key, TQ_API_KEY)"
            self._failures.report(verdict, AuthenticationFailed(text), address)
        elif not _can_be_a_key(token):
            self._failures.report(verdict, _unknown(), address)
        else:
            self._find(token.encode(), verdict, address)

    def is_key_valid(self, who: Principal) -> bool:
        return self._by_name.get(who.name) is (who.proxy or who)

    def replace(self, keys: Sequence[Key]) -> None:
        """Replace the keys, revoking every principal whose key changed in any way."""
        before = {key: key for key in self._keys}
        self._keys = tuple(before.get(key, key) for key in keys)
        self._by_name = {key.who.name: key.who for key in self._keys}
        self._accepted.clear()
        self._refused.clear()

    def _find(self, token: bytes, verdict: AuthCallback, host: str) -> None:
        digest = hashlib.blake2b(token, key=self._secret, digest_size=16).digest()
        known = self._accepted.get(digest)
        if known is not None:
            verdict(known)
        elif self._refused.get(digest, 0) > self._now_ms():
            self._failures.report(verdict, _unknown(), host)
        elif digest not in self._waiting:
            self._check(token, digest, verdict, host)
        elif len(self._waiting[digest]) < SHARING_MAX:
            self._waiting[digest].append(verdict)
        else:
            self._failures.report(verdict, _busy(), host)

    def _check(self, token: bytes, digest: bytes, verdict: AuthCallback, host: str) -> None:
        keys = self._keys

        def on_done(position: int) -> None:
            verdicts = self._waiting.pop(digest)
            if keys is not self._keys:
                for each in verdicts:
                    self._find(token, each, host)
                return
            found = keys[position].who if position >= 0 else None
            self._cache(digest, found)
            for each in verdicts:
                if found is None:
                    self._failures.report(each, _unknown(), host)
                else:
                    each(found)

        if self._checks.add(KeyCheck(token, [key.key_hash for key in keys], on_done), host):
            self._waiting[digest] = [verdict]
        else:
            self._failures.report(verdict, _busy(), host)

    def _cache(self, digest: bytes, found: Principal | None) -> None:
        if found is not None:
            # Bounded, because only one token matches each hash.
            self._accepted[digest] = found
            return
        self._refused[digest] = self._now_ms() + REFUSED_MS
        if len(self._refused) > REFUSED_MAX:
            self._refused.popitem(last=False)


class _FailureThrottle:
    """Reports failures, delaying them for hosts that fail often."""

    def __init__(self, now_ms: Callable[[], int], later: Later) -> None:
        self._now_ms = now_ms
        self._later = later
        self._hosts: OrderedDict[str, tuple[int, int]] = OrderedDict()
        """host -> (current second, failures in it)"""
        self._delayed = 0

    def report(self, verdict: AuthCallback, error: TqError, host: str) -> None:
        if self._count(host) <= REFUSALS_AT_ONCE or self._delayed >= DELAYED_MAX:
            verdict(error)
            return
        self._delayed += 1

        def on_done() -> None:
            self._delayed -= 1
            verdict(error)

        # Spread the delays, so that the callers do not all retry together.
        spread = self._delayed % REFUSAL_STEPS / REFUSAL_STEPS
        self._later(REFUSAL_DELAY_MS * (1 + spread) / 1000, on_done)

    def _count(self, host: str) -> int:
        second = self._now_ms() // 1000
        seen, count = self._hosts.get(host, (second, 0))
        # Carry over half of the previous second's count, so that a flood stays throttled.
        count = count + 1 if seen == second else 1 + (count >> 1 if seen == second - 1 else 0)
        self._hosts[host] = (second, count)
        if len(self._hosts) > HOSTS_MAX:
            self._hosts.popitem(last=False)
        return count


def _can_be_a_key(token: str) -> bool:
    return len(token) <= TOKEN_BYTES_MAX and token.isascii() and token.isprintable() and " " not in token


def _unknown() -> TqError:
    """Return a new error for an unknown key. A shared exception would mix tracebacks."""
    return AuthenticationFailed("the key is not known to this broker")


def _busy() -> TqError:
    return BrokerUnavailable("too many keys are being checked; try again", retry_after_ms=BUSY_RETRY_MS)
