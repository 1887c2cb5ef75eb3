"""Build a broker's authentication, rate limits, audit log and TLS from its configuration."""

import asyncio
import secrets
import socket
from collections.abc import Callable, Sequence

from tq.broker.auth.api_keys import Key, KeyAccess, KeyCheckQueue
from tq.broker.auth.audit import AuditLog
from tq.broker.auth.permissions import Access, OpenAccess, Permission, Principal, UserRule, principal
from tq.broker.auth.rate_limit import RateLimiter
from tq.broker.auth.tls import TlsContext, TlsFiles, TlsUnusable
from tq.clock import Clock
from tq.config import ApiKeySection, ApiSection, AuthSection, BrokerConfig, ConfigProblems, Problem
from tq.config.reach import Reach, reach_of

SECRET_BYTES = 32


class Security:
    """A broker's authentication, rate limits and TLS.

    Create and use it on the event loop. `tls` is None for plaintext listeners.
    """

    def __init__(self, config: BrokerConfig, clock: Clock, tls: TlsContext | None) -> None:
        self.tls = tls
        self.rates = _rates_of(config.auth, clock)
        self.audit = AuditLog(clock.monotonic_ms)
        self.access: Access = OpenAccess(config.reach)
        loop = asyncio.get_running_loop()
        self._checks = KeyCheckQueue(loop)
        self._keys: KeyAccess | None = None
        if config.auth.enabled:
            secret = secrets.token_bytes(SECRET_BYTES)
            self._keys = KeyAccess(
                _keys_of(config.auth),
                self._checks,
                clock.monotonic_ms,
                secret=secret,
                later=loop.call_later,
            )
            self.access = self._keys

    async def prepare(self, config: BrokerConfig) -> Callable[[], None]:
        """Load new keys and certificates and return a function that applies them. Raises ConfigProblems.

        Turning authentication, TLS or client certificates on or off needs a restart.
        """
        tls, files = self.tls, _files_of(config.api)
        loaded = None
        if tls is not None and files is not None:
            if (files.client_ca_path is None) != (tls.files.client_ca_path is None):
                files = files._replace(client_ca_path=tls.files.client_ca_path)
            try:
                loaded = await asyncio.to_thread(tls.load, files)
            except TlsUnusable as error:
                raise _problem(error) from error

        def use() -> None:
            if tls is not None and loaded is not None:
                tls.use(loaded)
            if self._keys is not None and config.auth.enabled:
                self._keys.replace(_keys_of(config.auth))

        return use

    def close(self) -> None:
        """Abandon the key checks in progress, and complete the audit log."""
        self.audit.flush()
        self._checks.close()


def is_open_to_all(config: BrokerConfig) -> bool:
    """Whether the broker accepts unauthenticated clients from the network."""
    if config.auth.enabled or (config.api.enable_tls and config.api.tls_client_ca_path is not None):
        return False
    return Reach.LOOPBACK not in (config.reach, reach_of(config.broker.host))


def own_names_of(config: BrokerConfig) -> frozenset[str] | None:
    """Return the broker's host names, or None if it serves browsers under any name."""
    if config.reach is Reach.EVERYONE:
        return None
    advertised = (config.raft.advertise or config.raft.bind).rpartition(":")[0]
    return frozenset(name.lower() for name in (config.broker.host, advertised, socket.gethostname()))


def tls_of(api: ApiSection, clock: Clock) -> TlsContext | None:
    """The listeners' TLS context, or None if TLS is off. Raises ConfigProblems for unusable files."""
    files = _files_of(api)
    if files is None:
        return None
    try:
        return TlsContext(files, clock.monotonic_ms)
    except TlsUnusable as error:
        raise _problem(error) from error


def _files_of(api: ApiSection) -> TlsFiles | None:
    if not api.enable_tls or api.tls_cert_path is None or api.tls_key_path is None:
        return None
    return TlsFiles(api.tls_cert_path, api.tls_key_path, api.tls_client_ca_path)


def _keys_of(auth: AuthSection) -> Sequence[Key]:
    return [Key(_principal_of(key), key.key_hash.encode()) for key in auth.api_keys]


def _principal_of(key: ApiKeySection) -> Principal:
    def grant(permissions: Sequence[str], namespace: str | None) -> Principal:
        return principal(key.name, map(Permission, permissions), key.rate_limit_per_second, namespace or "")

    if not key.users:
        return grant(key.permissions, key.namespace)
    # The configuration has been checked: no rule exceeds the key.
    rules = tuple(
        UserRule(rule.group or "", rule.user or "", grant(rule.permissions, rule.namespace or key.namespace))
        for rule in key.users
    )
    return grant((), key.namespace)._replace(user_rules=rules)


def _rates_of(auth: AuthSection, clock: Clock) -> RateLimiter | None:
    """Return the rate limiter, if one is needed.

    None skips rate limiting entirely. With authentication on, a reload can add limits at any time.
    """
    if auth.enabled:
        return RateLimiter(clock.monotonic_ms)
    if auth.address_rate_limit_per_second is None:
        return None
    return RateLimiter(clock.monotonic_ms, auth.address_rate_limit_per_second)


def _problem(error: TlsUnusable) -> ConfigProblems:
    return ConfigProblems([Problem("settings", 0, 0, f"api.{error.setting}", error.text, error.remedy)])
