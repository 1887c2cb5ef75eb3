"""Grace periods when many workers reconnect at once."""

import pytest

from tq.broker.sessions.registry import WorkerRegistry
from tq.clock import ManualClock

GRACE_MS, HEARTBEAT_MS = 5_000, 60_000


@pytest.fixture(params=["inherited", "disconnected"])
def fleet(request):
    """(clock, registry, the ids of 1,000 sessions whose workers are away)"""
    clock = ManualClock()
    registry, sessions = WorkerRegistry(clock, grace_ms=GRACE_MS), [b"%16d" % n for n in range(1_000)]
    for session_id in sessions:
        if request.param == "inherited":
            registry.expect(session_id)
        else:
            registry.attach(session_id, peer := object(), HEARTBEAT_MS)
            registry.release(peer)
    return clock, registry, sessions


def lost_after(clock, registry, ms):
    clock.advance(ms)
    return registry.take_lost()


def test_grace_period_lasts_while_a_large_fleet_keeps_returning(fleet):
    clock, registry, (dead, *others) = fleet
    for session_id in others:
        assert not lost_after(clock, registry, 9)
        registry.attach(session_id, object(), HEARTBEAT_MS)
    assert lost_after(clock, registry, GRACE_MS) == [dead]


@pytest.mark.parametrize(
    ("fleet", "ms"), [("disconnected", GRACE_MS), ("inherited", GRACE_MS + 5_000)], indirect=["fleet"]
)
def test_only_a_new_leader_waits_longer_if_no_worker_returns(fleet, ms):
    clock, registry, sessions = fleet
    assert not lost_after(clock, registry, ms - 1)
    assert lost_after(clock, registry, 1) == sessions


def test_worker_that_keeps_reconnecting_extends_it_only_up_to_the_limit(fleet):
    clock, registry, (flapping, *others) = fleet
    for _ in range(9):
        registry.attach(flapping, object(), HEARTBEAT_MS)
        assert not lost_after(clock, registry, 1_000)
    assert lost_after(clock, registry, 1_000) == others


@pytest.mark.parametrize(
    ("failover_ms", "workers", "ms"),
    [(0, 1, GRACE_MS), (1_000, 1, GRACE_MS), (30_000, 1, 30_000), (6_000, 1_000, 10_000)],
)
def test_a_new_leader_waits_for_the_longest_of_the_grace_periods(failover_ms, workers, ms):
    clock = ManualClock()
    registry = WorkerRegistry(clock, grace_ms=GRACE_MS, failover_grace_ms=failover_ms)
    for number in range(workers):
        registry.expect(b"%16d" % number)
    assert not lost_after(clock, registry, ms - 1)
    assert len(lost_after(clock, registry, 1)) == workers


def test_a_worker_that_dies_after_it_found_the_new_leader_gets_the_usual_grace_period():
    clock = ManualClock()
    registry = WorkerRegistry(clock, grace_ms=GRACE_MS, failover_grace_ms=30_000)
    registry.expect(b"killed")
    assert not lost_after(clock, registry, 2 * GRACE_MS)
    registry.attach(b"killed", peer := object(), HEARTBEAT_MS)
    registry.release(peer)
    assert not lost_after(clock, registry, GRACE_MS - 1)
    assert lost_after(clock, registry, 1) == [b"killed"]
