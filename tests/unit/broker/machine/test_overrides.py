"""An override changes only the values that it names, and may apply to one key."""

import random
from collections import Counter

import pytest

from tests.unit.broker.machine.scenario import Scenario, leased, spec
from tq.broker.machine.commands import RaiseVersion, SetOverride, SubmitTasks
from tq.broker.machine.flow import control
from tq.broker.machine.flow.keys import UNLIMITED, Key, Size
from tq.broker.machine.handlers import flow as flow_handlers
from tq.broker.machine.old_data import MERGED_OVERRIDE_VERSION
from tq.errors import BadRequest
from tq.messages import SetLimit
from tq.model.task import UNIT_COST, BreakerSpec, FlowSpec

HOUR_MS = 3_600_000
HOURLY = FlowSpec(rate_count=100, rate_period_ms=HOUR_MS, rate_burst=100)


@pytest.fixture
def broker():
    scenario = Scenario()
    scenario.apply(RaiseVersion(MERGED_OVERRIDE_VERSION))
    return scenario


def submit(broker, numbers, flow):
    return broker.apply(SubmitTasks(tuple(spec(number, flow=flow) for number in numbers)))


def override(broker, scope, name, key="", **values):
    """Rates are per hour. Without values, clear the override."""
    outcome = broker.apply(SetOverride(*SetLimit(scope, name, key=key).with_values(values, HOUR_MS)))
    broker.node.restart()
    return outcome


def size_of(broker, *key_id):
    return broker.machine.state.flow.keys[key_id].size


@pytest.mark.parametrize("scope", ["limit", "type"])
def test_raising_a_rate_keeps_the_burst_and_starts_tasks_sooner(broker, scope):
    broker.open(capacity=999)
    assert len(leased(submit(broker, range(1, 103), HOURLY))) == 100

    override(broker, scope, "send", rate=200)

    assert leased(broker.wait(18_000)) == [101]
    assert leased(broker.wait(18_000)) == [102]
    broker.settle(*range(1, 103))
    broker.wait(HOUR_MS)
    assert len(leased(submit(broker, range(200, 310), HOURLY))) == 100


def test_the_cap_of_a_type_takes_the_burst_of_a_rate_that_is_declared_later(broker):
    override(broker, "type", "send", rate=200)
    broker.open(capacity=999)

    assert len(leased(submit(broker, range(1, 103), HOURLY))) == 100


def test_lowering_the_burst_delays_the_next_start_by_one_interval_at_most(broker):
    broker.open(capacity=999)
    submit(broker, range(1, 103), HOURLY)

    override(broker, "limit", "send", rate=200, burst=1)

    assert leased(broker.wait(18_000)) == [101]


@pytest.mark.parametrize("seed", range(20))
def test_a_resize_delays_no_start_that_is_due_under_both_sizes(seed):
    rng = random.Random(seed)
    old, new = (Size(0, rng.choice((1, 7, 100)), 60_000, rng.choice((1, 3, 50))) for _ in range(2))
    changed, always_new, now_ms = Key(("rate", "a", "")), Key(("rate", "a", "")), 10**9
    changed.size, always_new.size = old, new
    for _ in range(rng.randrange(1, 80)):
        now_ms = max(now_ms + rng.choice((0, 0, 500)), -(-changed.opens_us // 1000))
        for key in (changed, always_new):
            key.count_start(now_ms, now_ms, UNIT_COST)
    due_us = max(changed.opens_us, always_new.opens_us, now_ms * 1000)

    changed.resize(new, now_ms, now_ms, keeps_tokens=True)

    assert changed.opens_us <= due_us + 1000


def test_each_value_changes_and_is_cleared_alone(broker):
    submit(broker, (1,), HOURLY._replace(concurrency=9))

    def sizes():
        return size_of(broker, "concurrency", "send", "").concurrency, *size_of(broker, "rate", "send", "")[
            1:4:2
        ]

    for values, expected in (
        ({"concurrency": 2}, (2, 100, 100)),
        ({"rate": 7}, (2, 7, 100)),
        ({"burst": 5}, (2, 7, 5)),
        ({"rate": 0}, (2, 100, 5)),
        ({"concurrency": 0, "rate": 8}, (9, 8, 5)),
        ({}, (9, 100, 100)),
    ):
        override(broker, "limit", "send", **values)
        assert sizes() == expected
    assert not broker.machine.state.flow.overrides


def test_an_override_of_an_earlier_version_keeps_its_meaning():
    broker = Scenario()
    broker.apply(RaiseVersion(MERGED_OVERRIDE_VERSION - 1))
    submit(broker, (1,), HOURLY._replace(concurrency=9))
    override(broker, "limit", "send", rate=7)
    assert size_of(broker, "rate", "send", "") == Size(0, 7, HOUR_MS, 1)
    override(broker, "limit", "send", concurrency=2)
    assert size_of(broker, "rate", "send", "") == Size(0, 100, HOUR_MS, 100)

    broker.apply(RaiseVersion(MERGED_OVERRIDE_VERSION))
    override(broker, "limit", "send", rate=7)

    assert size_of(broker, "rate", "send", "") == Size(0, 7, HOUR_MS, 100)
    assert size_of(broker, "concurrency", "send", "").concurrency == 2


def test_the_override_of_a_key_wins_and_outlasts_its_tasks(broker):
    def vendor(key):
        return FlowSpec(1, key, "vendor", breaker=BreakerSpec(5, 1_000, key, "vendor"))

    override(broker, "limit", "vendor", concurrency=2)
    override(broker, "limit", "vendor", "acme", concurrency=3)
    broker.open(capacity=99)
    assert leased(submit(broker, range(1, 6), vendor("acme"))) == [1, 2, 3]
    assert leased(submit(broker, range(11, 16), vendor("other"))) == [11, 12]

    assert leased(override(broker, "limit", "vendor", "acme", concurrency=4)) == [4]
    override(broker, "limit", "vendor", "acme")
    assert size_of(broker, "concurrency", "vendor", "acme").concurrency == 2


def test_an_ordered_key_stays_at_one(broker):
    override(broker, "limit", "send", "a", concurrency=5)
    broker.open(capacity=9)

    assert leased(submit(broker, (1, 2), FlowSpec(1, "a", is_ordered=True))) == [1]


def test_a_key_keeps_its_override_through_a_restart_while_its_name_is_resized(broker, monkeypatch):
    monkeypatch.setattr(control, "TICK_TASKS_MAX", 1)
    for number, key in enumerate("abcdef", 1):
        submit(broker, (number,), FlowSpec(1, key))
    override(broker, "limit", "send", "f", concurrency=7)

    override(broker, "limit", "send", concurrency=2)
    override(broker, "limit", "send", "e", concurrency=5)

    assert broker.machine.state.flow.resizes
    keys = broker.node.restart().machine.state.flow.keys
    assert [keys["concurrency", "send", key].size.concurrency for key in "aef"] == [2, 5, 7]


@pytest.mark.parametrize("is_interleaved", [False, True])
def test_a_weight_of_three_gets_60_of_80_starts_also_across_restarts(broker, is_interleaved):
    override(broker, "queue", "default", "gold", weight=3)
    keys = {n: "gold" if (n % 2 if is_interleaved else n <= 70) else "plain" for n in range(1, 141)}
    broker.apply(SubmitTasks(tuple(spec(n, flow=FlowSpec(fair_key=key)) for n, key in keys.items())))
    started = leased(broker.open())
    while len(started) < 80:
        if not len(started) % 9:
            broker.node = broker.node.restart()
        started += leased(broker.settle(started[-1]))

    assert Counter(map(keys.get, started)) == {"gold": 60, "plain": 20}


def test_a_tenant_without_limits_can_be_slowed(broker):
    override(broker, "queue", "default", "noisy", concurrency=1)
    broker.open(capacity=9)
    assert leased(submit(broker, (1, 2, 3, 4), FlowSpec(fair_key="noisy"))) == [1]
    assert leased(submit(broker, (11, 12), FlowSpec(fair_key="quiet"))) == [11, 12]
    assert "the override of queue 'default', key 'noisy': 1 of 1 running" in broker.wait_reason(2)

    assert leased(override(broker, "queue", "default", "noisy", concurrency=0, rate=60, weight=2)) == [2]
    assert leased(broker.wait(60_000)) == [3]
    assert leased(override(broker, "queue", "default", "noisy")) == [4]
    assert size_of(broker, "fairness", "default", "noisy") == UNLIMITED


def test_the_overrides_of_keys_count_towards_the_bound(broker, monkeypatch):
    monkeypatch.setattr(flow_handlers, "OVERRIDES_MAX", 1)
    override(broker, "queue", "default", "gold", weight=3)

    assert isinstance(override(broker, "queue", "default", "silver", weight=2).replies[0], BadRequest)
    assert not isinstance(override(broker, "queue", "default", "gold", weight=2).replies[0], BadRequest)
