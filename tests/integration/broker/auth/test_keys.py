"""Authenticating a token against bcrypt hashes."""

import asyncio
import os
import sys
import threading
from collections.abc import Callable, Sequence
from pathlib import Path

import bcrypt
import pytest

from tests.integration.broker.auth.keyring import (
    ManualChecks,
    Verdicts,
    hash_of,
    key,
    keyring,
    manual_access,
    verdict_of,
)
from tests.support.waiting import async_wait_until
from tq.broker.auth.api_keys import (
    FLOOD_KEYS,
    FLOOD_S,
    NICENESS,
    REFUSED_MAX,
    REFUSED_MS,
    THREADS,
    WAITING_MAX,
    WAITING_PER_HOST_MAX,
    Key,
    KeyAccess,
    KeyCheck,
    KeyCheckQueue,
)
from tq.broker.auth.permissions import Permission, Principal
from tq.clock import ManualClock
from tq.errors import AuthenticationFailed, BrokerUnavailable


def authenticate(access: KeyAccess, token: str, checks: ManualChecks | None = None) -> Verdicts:
    verdicts: Verdicts = []
    access.authenticate(token, verdicts.append)
    if checks is not None:
        checks.decide()
    return verdicts


async def test_valid_token_yields_the_keys_principal() -> None:
    access = keyring(key("ops", "one"), key("ci", "two", [Permission.READ_TASKS], 5))

    found = await verdict_of(access, "two")

    assert isinstance(found, Principal)
    assert (found.name, found.rate_per_s) == ("ci", 5)
    assert found.permissions == {Permission.READ_TASKS}
    assert access.is_key_valid(found)


@pytest.mark.parametrize("token", ["wrong", "", "one ", "ONE", "on\0e", "öne", "x" * 73, "one\n"])
async def test_token_that_matches_no_hash_is_refused(token: str) -> None:
    assert isinstance(await verdict_of(keyring(key("ops", "one")), token), AuthenticationFailed)


@pytest.mark.parametrize("token", ["", "with space", "ctrl\x01", "ü", "x" * 73])
def test_malformed_token_is_refused_without_hashing(token: str) -> None:
    access, checks = manual_access(key("ops", "one"))

    (verdict,) = authenticate(access, token)

    assert isinstance(verdict, AuthenticationFailed)
    assert checks.seen == []


@pytest.mark.parametrize("token", ["one", "wrong"])
def test_a_token_seen_before_is_not_checked_again(token: str) -> None:
    access, checks = manual_access(key("ops", "one"))

    first, second = authenticate(access, token, checks), authenticate(access, token)

    assert checks.seen == [token.encode()]
    assert [type(each) for each in first] == [type(each) for each in second]


def test_cached_refusal_expires() -> None:
    clock = ManualClock()
    access, checks = manual_access(key("ops", "one"), clock=clock)
    authenticate(access, "wrong", checks)

    clock.advance(REFUSED_MS - 1)
    authenticate(access, "wrong", checks)
    assert len(checks.seen) == 1
    clock.advance(1)
    authenticate(access, "wrong", checks)
    assert len(checks.seen) == 2


def test_refusal_cache_is_bounded_and_evicts_the_oldest() -> None:
    access, checks = manual_access(key("ops", "one"))
    hashless = Key(key("ops", "one").who, b"")
    access.replace([hashless])
    for number in range(REFUSED_MAX + 1):
        access.authenticate(f"wrong{number}", lambda _: None)
        checks.pending.pop().on_done(-1)
    checks.seen.clear()

    authenticate(access, f"wrong{REFUSED_MAX}")
    assert checks.seen == []
    authenticate(access, "wrong0")
    assert checks.seen == [b"wrong0"]


def test_concurrent_requests_with_one_token_share_a_check() -> None:
    access, checks = manual_access(key("ops", "one"))
    verdicts: Verdicts = []
    for _ in range(100):
        access.authenticate("one", verdicts.append)

    checks.decide()

    assert checks.seen == [b"one"]
    assert len(verdicts) == 100
    assert all(isinstance(each, Principal) for each in verdicts)


def test_concurrent_refusals_get_separate_error_objects() -> None:
    access, checks = manual_access(key("ops", "one"))
    verdicts: Verdicts = []
    for _ in range(2):
        access.authenticate("wrong", verdicts.append)

    checks.decide()

    assert verdicts[0] is not verdicts[1]


def test_full_check_queue_returns_a_retryable_error() -> None:
    access, checks = manual_access(key("ops", "one"))
    checks.has_capacity = False

    (busy,) = authenticate(access, "one")

    assert isinstance(busy, BrokerUnavailable)
    assert busy.retry_after_ms > 0
    checks.has_capacity = True
    assert isinstance(authenticate(access, "one", checks)[0], Principal)


def test_replaced_key_is_revoked_and_evicted_from_the_cache() -> None:
    access, checks = manual_access(key("ops", "one"), key("ci", "two"))
    (gone,) = authenticate(access, "one", checks)
    assert isinstance(gone, Principal)

    access.replace([key("ops", "three")])

    assert not access.is_key_valid(gone)
    assert isinstance(authenticate(access, "one", checks)[0], AuthenticationFailed)
    assert isinstance(authenticate(access, "three", checks)[0], Principal)


def test_a_key_that_stayed_the_same_keeps_its_principal() -> None:
    kept, other = key("ops", "one"), key("ci", "two")
    access, checks = manual_access(kept, other)
    (before,) = authenticate(access, "one", checks)
    assert isinstance(before, Principal)
    again = Key(Principal(*kept.who), kept.key_hash)

    access.replace([again])

    assert access.is_key_valid(before)
    assert authenticate(access, "one", checks)[0] is before


def test_reload_clears_cached_refusals() -> None:
    access, checks = manual_access(key("ops", "one"))
    authenticate(access, "two", checks)

    access.replace([key("ops", "one"), key("ci", "two")])

    assert isinstance(authenticate(access, "two", checks)[0], Principal)


def test_check_in_flight_during_a_reload_is_repeated() -> None:
    access, checks = manual_access(key("ops", "one"))
    verdicts: Verdicts = []
    access.authenticate("one", verdicts.append)

    access.replace([key("ops", "two")])
    checks.decide()
    assert verdicts == []
    checks.decide()

    assert isinstance(verdicts[0], AuthenticationFailed)
    assert isinstance(authenticate(access, "one")[0], AuthenticationFailed)


async def test_tokens_are_not_kept_in_memory() -> None:
    access = keyring(key("ops", "a-good-token"))
    await verdict_of(access, "a-good-token")
    await verdict_of(access, "a-wrong-token")

    held = repr(vars(access))

    assert "ops" in held
    assert "a-good-token" not in held
    assert "a-wrong-token" not in held


# Hashing threads


class BlockingBcrypt:
    """Replaces bcrypt and blocks until `release` is set. `order` lists tokens as their checks start."""

    def __init__(self) -> None:
        self.order: list[bytes] = []
        self.release = threading.Event()

    def __call__(self, token: bytes, key_hash: bytes) -> bool:
        self.order.append(token)
        assert self.release.wait(60)
        return False


@pytest.fixture
def held(monkeypatch: pytest.MonkeyPatch) -> BlockingBcrypt:
    made = BlockingBcrypt()
    monkeypatch.setattr(bcrypt, "checkpw", made)
    return made


def fill(
    checks: KeyCheckQueue, host: str, tokens: Sequence[str], results: Callable[[int], None]
) -> list[bool]:
    return [checks.add(KeyCheck(token.encode(), [b"hash"], results), host) for token in tokens]


async def test_checks_are_scheduled_fairly_between_hosts(held: BlockingBcrypt) -> None:
    checks, results = KeyCheckQueue(asyncio.get_running_loop()), list[int]()
    flood = fill(checks, "bad", [f"bad{n}" for n in range(100)], results.append)
    other_host = fill(checks, "good", ["good"], results.append)
    assert flood.count(True) == THREADS + WAITING_PER_HOST_MAX
    assert other_host == [True]

    held.release.set()
    await async_wait_until(lambda: len(results) > THREADS + WAITING_PER_HOST_MAX)

    # Ahead of it: the checks already running, and at most one more per thread.
    assert held.order.index(b"good") <= 2 * THREADS
    checks.close()


async def test_check_queue_is_bounded_across_hosts(held: BlockingBcrypt) -> None:
    checks = KeyCheckQueue(asyncio.get_running_loop())
    taken = [fill(checks, f"host{n}", ["x"], lambda _: None)[0] for n in range(2 * WAITING_MAX)]

    assert taken.count(True) == THREADS + WAITING_MAX
    checks.close()
    held.release.set()


async def test_checks_do_not_block_the_event_loop(held: BlockingBcrypt) -> None:
    access = keyring(key("ops", "one"))
    verdicts: Verdicts = []

    access.authenticate("wrong", verdicts.append)
    await asyncio.sleep(0)

    assert verdicts == []
    held.release.set()
    assert isinstance(await verdict_of(access, "wrong"), AuthenticationFailed)


async def test_closed_pool_starts_no_checks_and_runs_no_callbacks(held: BlockingBcrypt) -> None:
    others = threading.enumerate()  # includes threads left by earlier tests
    checks, results = KeyCheckQueue(asyncio.get_running_loop()), list[int]()
    fill(checks, "h", ["one"], results.append)

    checks.close()
    held.release.set()

    assert fill(checks, "h", ["two"], results.append) == [False]
    for thread in [each for each in threading.enumerate() if each not in others]:
        await asyncio.to_thread(thread.join, 60)
        assert not thread.is_alive()
    await asyncio.sleep(0)
    assert results == []


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has per-thread priorities")
async def test_checks_have_a_low_priority_only_during_a_flood_of_wrong_keys(monkeypatch):
    now_s, priorities = 0, []
    usual = os.getpriority(os.PRIO_PROCESS, 0)

    def checkpw(token, _):
        priorities.append(os.getpriority(os.PRIO_PROCESS, threading.get_native_id()))
        return token == b"right"

    async def priority_of(token):
        results = asyncio.Queue()
        fill(checks, "host", [token], results.put_nowait)
        await results.get()
        return priorities.pop()

    monkeypatch.setattr(bcrypt, "checkpw", checkpw)
    checks = KeyCheckQueue(asyncio.get_running_loop(), lambda: now_s)
    assert {await priority_of(token) for token in ["right", "wrong"] * FLOOD_KEYS} == {usual}
    assert await priority_of("wrong") == NICENESS
    now_s += FLOOD_S
    for _ in range(2 * FLOOD_KEYS):
        assert await priority_of("revoked") == usual
        now_s += REFUSED_MS / 1000
    checks.close()


async def test_unusable_hash_does_not_affect_other_keys() -> None:
    broken = Key(key("broken", "x").who, b"$2b$99$" + b"a" * 53)
    access = keyring(broken, key("ops", "one"))

    assert isinstance(await verdict_of(access, "one"), Principal)


async def test_broker_accepts_a_hash_from_tq_admin(tmp_path: Path) -> None:
    from tests.support.admin import Admin
    from tq.broker.auth.permissions import principal

    done = Admin().run("hash-key", "--cost", "4", stdin=b"a-key\n")
    assert done.exit_code == 0, done.errors

    access = keyring(Key(principal("ops", [Permission.ADMIN]), done.out.strip().encode()))
    assert isinstance(await verdict_of(access, "a-key"), Principal)
    assert isinstance(await verdict_of(access, "a-kez"), AuthenticationFailed)
    assert hash_of("a-key") != done.out.strip()
