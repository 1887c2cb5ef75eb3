"""API keys with hashes that are cheap to verify."""

import asyncio
from collections.abc import Callable, Iterable

import bcrypt

from tq.broker.auth.api_keys import Key, KeyAccess, KeyCheck, KeyCheckQueue, Later
from tq.broker.auth.permissions import Permission, Principal, principal
from tq.clock import Clock, ManualClock
from tq.errors import TqError

COST = 4
"""The minimum bcrypt cost: about a millisecond per check."""
SECRET = b"0123456789abcdef"

Verdicts = list[Principal | TqError]


def hash_of(token: str, cost: int = COST) -> str:
    return bcrypt.hashpw(token.encode(), bcrypt.gensalt(cost)).decode()


def key(
    name: str,
    token: str,
    permissions: Iterable[Permission] = (Permission.ADMIN,),
    rate: float | None = None,
    cost: int = COST,
) -> Key:
    return Key(principal(name, permissions, rate, "*"), hash_of(token, cost).encode())


def keyring(*keys: Key, clock: Clock | None = None, checks: KeyCheckQueue | None = None) -> KeyAccess:
    """Requires a running event loop."""
    checks = checks or KeyCheckQueue(asyncio.get_running_loop())
    later = asyncio.get_running_loop().call_later
    return KeyAccess(keys, checks, (clock or ManualClock()).monotonic_ms, secret=SECRET, later=later)


async def verdict_of(access: KeyAccess, token: str, address: str = "") -> Principal | TqError:
    result: asyncio.Future[Principal | TqError] = asyncio.get_running_loop().create_future()
    access.authenticate(token, result.set_result, address)
    async with asyncio.timeout(60):
        return await result


class ManualChecks(KeyCheckQueue):
    """Hash checks that complete when the test calls `decide`. `seen` lists the tokens in order."""

    def __init__(self) -> None:
        self.seen: list[bytes] = []
        self.pending: list[KeyCheck] = []
        self.has_capacity = True

    def add(self, check: KeyCheck, host: str) -> bool:
        if self.has_capacity:
            self.seen.append(check.token)
            self.pending.append(check)
        return self.has_capacity

    def decide(self) -> None:
        """Complete every pending check with its real result."""
        pending, self.pending = self.pending, []
        for check in pending:
            fits = [bcrypt.checkpw(check.token, each) for each in check.hashes]
            check.on_done(fits.index(True) if True in fits else -1)


def at_once(_seconds: float, what: Callable[[], None]) -> None:
    what()


def manual_access(
    *keys: Key, clock: ManualClock | None = None, later: Later = at_once
) -> tuple[KeyAccess, ManualChecks]:
    checks = ManualChecks()
    now_ms = (clock or ManualClock()).monotonic_ms
    return KeyAccess(keys, checks, now_ms, secret=SECRET, later=later), checks
