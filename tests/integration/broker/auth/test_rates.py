"""Token bucket rate limits: request costs and which callers share a bucket."""

from typing import get_args

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.support.logged import logged
from tq.broker.auth.permissions import PERMISSION_OF, Permission
from tq.broker.auth.rate_limit import BUCKETS_MAX, UNMETERED, Bucket, Quota, RateLimiter
from tq.clock import ManualClock
from tq.errors import RateLimited
from tq.messages import GetStats, GetTask, Heartbeat, ListTasks, Request, Settle, Submit
from tq.model.ids import new_id
from tq.model.task import TaskSpec


def submit(count: int) -> Submit:
    return Submit(tuple(TaskSpec(new_id(), "t") for _ in range(count)))


def check_key(
    rates: RateLimiter, request: Request, rate: float | None = 10, name: str = "ci"
) -> RateLimited | None:
    return rates.refuse(request, name=name, rate_per_s=rate, address="10.0.0.1")


def check_address(rates: RateLimiter, address: str, request: Request | None = None) -> RateLimited | None:
    return rates.refuse(request or GetStats(), name="anonymous", rate_per_s=None, address=address)


def test_burst_of_one_second_passes_and_the_next_request_gets_a_retry_delay() -> None:
    clock = ManualClock()
    rates = RateLimiter(clock.monotonic_ms)
    assert [check_key(rates, GetStats()) for _ in range(10)] == [None] * 10

    refusal = check_key(rates, GetStats())

    assert isinstance(refusal, RateLimited)
    assert refusal.retry_after_ms == 100
    assert "'ci'" in refusal.text
    clock.advance(99)
    assert check_key(rates, GetStats()) is not None
    clock.advance(1)
    assert check_key(rates, GetStats()) is None
    assert check_key(rates, GetStats()) is not None


def test_throttling_names_the_setting_and_is_logged_once_per_interval():
    rates = RateLimiter(ManualClock().monotonic_ms)
    check_key(rates, submit(1_000))

    with logged() as log:
        errors = [check_key(rates, submit(1)) for _ in range(3)]

    assert "rate_limit_per_second" in errors[0].text
    assert [line["message"] for line in log.lines("rate_limited")] == [errors[0].text]


def test_batch_costs_one_token_per_task() -> None:
    rates = RateLimiter(ManualClock().monotonic_ms)

    assert check_key(rates, submit(8)) is None
    assert check_key(rates, submit(3)) is not None
    assert check_key(rates, submit(2)) is None
    assert check_key(rates, submit(1)) is not None


def test_oversized_batch_needs_a_full_bucket_and_leaves_a_deficit() -> None:
    clock = ManualClock()
    rates = RateLimiter(clock.monotonic_ms)
    assert check_key(rates, GetStats()) is None
    early = check_key(rates, submit(1000))
    assert early is not None
    assert early.retry_after_ms == 100

    clock.advance(early.retry_after_ms)
    assert check_key(rates, submit(1000)) is None

    refusal = check_key(rates, GetStats())
    assert refusal is not None
    assert refusal.retry_after_ms == (1000 - 10 + 1) * 100
    clock.advance(refusal.retry_after_ms)
    assert check_key(rates, GetStats()) is None


def test_a_limit_below_one_a_second_lets_one_pass() -> None:
    clock = ManualClock()
    rates = RateLimiter(clock.monotonic_ms)

    assert check_key(rates, GetStats(), 0.1) is None
    refusal = check_key(rates, GetStats(), 0.1)
    assert refusal is not None
    assert refusal.retry_after_ms == 10_000


@given(
    rate=st.floats(0.5, 500),
    steps=st.lists(st.tuples(st.integers(0, 3_000), st.integers(1, 50)), min_size=1, max_size=60),
)
def test_throughput_never_exceeds_rate_plus_burst_plus_one_batch(
    rate: float, steps: list[tuple[int, int]]
) -> None:
    clock = ManualClock()
    bucket = Bucket(rate, clock.monotonic_ms())
    passed = 0
    for pause_ms, cost in steps:
        clock.advance(pause_ms)
        wait_ms = bucket.take(cost, clock.monotonic_ms())
        passed += cost if not wait_ms else 0
        assert passed <= rate * clock.monotonic_ms() / 1000 + max(1, rate) + 50 + 1e-6
        if wait_ms:
            clock.advance(wait_ms)
            assert bucket.take(cost, clock.monotonic_ms()) == 0, "the retry delay was too short"
            passed += cost


def test_worker_requests_are_not_metered() -> None:
    worker_requests = {kind for kind in get_args(Request) if PERMISSION_OF[kind] is Permission.WORK_TASKS}
    free = {kind for kind in get_args(Request) if PERMISSION_OF[kind] is None}
    rates = RateLimiter(ManualClock().monotonic_ms)

    assert worker_requests | free == UNMETERED
    while check_key(rates, GetStats()) is None:
        pass
    assert check_key(rates, Heartbeat()) is None
    assert check_key(rates, Settle(())) is None


def test_each_key_has_one_bucket_across_addresses() -> None:
    rates = RateLimiter(ManualClock().monotonic_ms)
    while check_key(rates, GetTask(new_id())) is None:
        pass

    assert check_key(rates, GetTask(new_id()), name="other") is None
    refusal = rates.refuse(ListTasks(), name="ci", rate_per_s=10, address="10.9.9.9")
    assert refusal is not None


def test_a_key_without_a_limit_is_not_limited() -> None:
    rates = RateLimiter(ManualClock().monotonic_ms)

    assert all(check_key(rates, submit(10), None) is None for _ in range(1_000))
    assert rates.quota(name="ci", rate_per_s=None, address="10.0.0.1") is None


def test_changed_limit_applies_immediately() -> None:
    rates = RateLimiter(ManualClock().monotonic_ms)
    while check_key(rates, GetStats(), 2) is None:
        pass

    assert [check_key(rates, GetStats(), 5) for _ in range(6)].count(None) == 5


@pytest.mark.parametrize(
    ("one", "other", "shared"),
    [
        ("10.0.0.1", "10.0.0.1", True),
        ("10.0.0.1", "10.0.0.2", False),
        ("2001:db8::1", "2001:db8::ffff:1", True),
        ("2001:db8::1", "2001:db8:0:1::1", False),
        ("::ffff:10.0.0.1", "10.0.0.1", True),
        ("fe80::1%eth0", "fe80::2%eth1", True),
        ("not:an:address", "not:an:address", True),
    ],
)
def test_addresses_share_a_bucket_per_ipv4_host_or_ipv6_prefix(one: str, other: str, shared: bool) -> None:
    rates = RateLimiter(ManualClock().monotonic_ms, per_address=1)
    assert check_address(rates, one) is None

    assert (check_address(rates, other) is not None) == shared


def test_a_caller_whose_address_is_not_known_is_not_limited_by_it() -> None:
    rates = RateLimiter(ManualClock().monotonic_ms, per_address=1)

    assert [check_address(rates, "") for _ in range(5)] == [None] * 5


def test_a_refusal_by_address_names_it() -> None:
    rates = RateLimiter(ManualClock().monotonic_ms, per_address=1)
    check_address(rates, "10.0.0.1")

    refusal = check_address(rates, "10.0.0.1")

    assert refusal is not None
    assert "10.0.0.1" in refusal.text


def test_quota_reports_remaining_tokens_and_time_to_refill() -> None:
    clock = ManualClock()
    rates = RateLimiter(clock.monotonic_ms)
    assert rates.quota(name="ci", rate_per_s=10, address="") == Quota(10, 10, 0)

    check_key(rates, submit(4))
    assert rates.quota(name="ci", rate_per_s=10, address="") == Quota(10, 6, 400)

    clock.advance(150)
    assert rates.quota(name="ci", rate_per_s=10, address="") == Quota(10, 7, 250)
    check_key(rates, submit(7))
    clock.advance(250)
    check_key(rates, submit(100))
    assert rates.quota(name="ci", rate_per_s=10, address="") == Quota(10, 3, 700)


def test_buckets_are_bounded_and_recently_used_ones_are_kept() -> None:
    rates = RateLimiter(ManualClock().monotonic_ms, per_address=2)
    assert check_address(rates, "10.0.0.1") is None
    for number in range(BUCKETS_MAX - 1):
        check_address(rates, f"host{number}")
    assert check_address(rates, "10.0.0.1") is None

    check_address(rates, "one more")
    assert check_address(rates, "10.0.0.1") is not None
    assert len(rates._buckets) == BUCKETS_MAX
