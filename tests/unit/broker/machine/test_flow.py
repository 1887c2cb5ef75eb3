"""Limits, fairness, debounce, overrides and queue weights in the state machine."""

import random
from collections import Counter, defaultdict

import pytest

from tests.unit.broker.machine.harness import describe_result
from tests.unit.broker.machine.scenario import Scenario, leased, open_command, spec, task_id
from tq.broker.engine.commit.codec import unpack_entry
from tq.broker.machine import commands
from tq.broker.machine.commands import SetOverride, SetQueueWeights, SubmitTasks, UpdatePrefetch
from tq.broker.machine.effects import RevokeLease
from tq.broker.machine.flow import control
from tq.broker.machine.flow.selection import Selector
from tq.broker.machine.handlers import flow as flow_handlers
from tq.broker.storage import keys
from tq.broker.tables import Table
from tq.errors import BadRequest, LeaseLost
from tq.messages import SetLimit, SettleItem
from tq.model.task import (
    BLOCKED,
    EXPIRED,
    IN_PROGRESS,
    PENDING,
    SCHEDULED,
    BreakerSpec,
    Cause,
    ConcurrencySpec,
    FlowSpec,
    RateSpec,
)

ORDERED = FlowSpec(1, "a", is_ordered=True)


@pytest.fixture
def broker():
    scenario = Scenario()
    scenario.apply(commands.RaiseVersion(2))
    return scenario


@pytest.fixture
def sliced(broker, monkeypatch):
    """A broker at version 3 whose entries resize two keys each."""
    monkeypatch.setattr(control, "TICK_TASKS_MAX", 2)
    broker.apply(commands.RaiseVersion(3))
    return broker


def submit(broker, numbers, flow=None, **fields):
    return broker.apply(SubmitTasks(tuple(spec(number, flow=flow, **fields) for number in numbers)))


def run_in_turn(broker, count):
    """Complete `count` tasks on a worker with one slot, and return their numbers."""
    order = []
    for _ in range(count):
        (running,) = broker.machine.state.sessions[b"w1"].held
        order.append(int.from_bytes(running))
        broker.settle(order[-1])
    return order


def test_full_key_holds_its_tasks_and_delays_no_other(broker):
    submit(broker, (1, 2, 3), FlowSpec(2, "a"))
    submit(broker, (4,), FlowSpec(2, "b"))
    submit(broker, (5,))

    assert "no connected worker" in broker.wait_reason(3)
    assert leased(broker.open(capacity=9)) == [1, 2, 4, 5]
    assert "concurrency limit 'send', key 'a': 2 of 2 running" in broker.wait_reason(3)
    assert leased(broker.settle(1)) == [3]
    broker.settle(2, 3, 4)
    assert not broker.machine.state.flow.keys
    assert list(broker.node.rows.tables[Table.META]) == [b"machine"]


def test_other_queue_types_are_served_when_one_runs_out(broker):
    submit(broker, (1, 2), FlowSpec(1), task_type="a")
    submit(broker, (3, 4, 5, 6), FlowSpec(3), task_type="b")

    assert leased(broker.open(capacity=9, task_types=())) == [1, 3, 4, 5]


def test_cap_stops_a_run_of_leases_from_one_keyed_queue(broker):
    broker.apply(SetOverride("type", "send", 2, 0))
    submit(broker, (1, 2, 3), FlowSpec(9, "a"))

    assert leased(broker.open(capacity=9)) == [1, 2]


def test_latest_size_wins(broker):
    broker.open(capacity=9)
    submit(broker, (1, 2), FlowSpec(1))

    assert leased(submit(broker, (3,), FlowSpec(3))) == [2, 3]


def test_cancelled_attempt_keeps_its_place_through_a_reconnect_and_a_restart(broker):
    broker.open(capacity=9)
    submit(broker, (1, 2), FlowSpec(1))
    token = broker.token(1)

    assert leased(broker.cancel(1, force=True)) == []
    broker.node = broker.node.restart()
    again = broker.open(capacity=9, holds=((task_id(1), token),))
    assert again.effects == [RevokeLease(b"w1", task_id(1), token, "cancelled")]
    assert leased(broker.settle_late(1, token)) == [2]


def test_ordered_key_waits_for_a_retry(broker):
    broker.open(capacity=9)
    submit(broker, (1, 2), ORDERED)

    assert leased(broker.settle(1, cause=Cause.ERROR, delay_ms=500)) == []
    assert "the key is ordered" in broker.wait_reason(2)
    broker.node = broker.node.restart()
    assert leased(broker.wait(500)) == [1]
    assert leased(broker.settle(1)) == [2]


def test_rate_spaces_starts_and_is_never_prefetched(broker):
    broker.open(capacity=1)
    broker.apply(UpdatePrefetch(b"w1", 5))

    assert leased(submit(broker, (1, 2, 3), FlowSpec(rate_count=2, rate_burst=2))) == [1]
    assert leased(broker.settle(1)) == [2]
    assert leased(broker.settle(2)) == []
    assert "rate limit 'send': 2/s; the next task may start at" in broker.wait_reason(3)
    assert broker.machine.next_due_ms() == broker.now_ms + 500
    assert leased(broker.wait(499)) == []
    assert leased(broker.wait(1)) == [3]
    broker.settle(3)
    broker.wait(1_000)
    assert not broker.machine.state.flow.keys


def test_late_ticks_do_not_lower_a_fast_rate(broker):
    broker.open(capacity=200)
    submit(broker, range(120), FlowSpec(rate_count=1_000))

    assert sum(len(leased(broker.wait(5))) for _ in range(20)) == 100


def test_keys_take_turns_with_each_other_and_with_plain_tasks(broker):
    submit(broker, (1, 2, 3), FlowSpec(fair_key="a"))
    submit(broker, (11, 12), FlowSpec(fair_key="b"))
    submit(broker, (21, 22))
    submit(broker, (31,), FlowSpec(fair_key="a"), priority=0)
    broker.open()

    assert run_in_turn(broker, 8) == [1, 11, 21, 2, 12, 22, 3, 31]


@pytest.mark.parametrize("version", [2, 3])
def test_weights_share_a_worker_between_queues(broker, version):
    broker.apply(commands.RaiseVersion(version))
    submit(broker, range(10), queue="low", priority=255)
    submit(broker, range(100, 110), queue="high")
    broker.apply(open_command(queues=("high", "low")), SetQueueWeights(b"w1", (("high", 3),)))

    assert [number >= 100 for number in run_in_turn(broker, 8)] == [True, True, False, True] * 2
    assert isinstance(broker.apply(SetQueueWeights(b"gone", ())).replies[0], LeaseLost)


@pytest.mark.parametrize("version", [2, 3])
def test_weights_hold_within_one_entry_as_queues_run_out(broker, version):
    broker.apply(commands.RaiseVersion(version))
    submit(broker, range(10, 16), queue="a")
    submit(broker, range(20, 26), queue="b")
    submit(broker, (30,), FlowSpec(1), queue="c")
    submit(broker, (40,), FlowSpec(1), queue="d")
    outcome = broker.apply(
        open_command(capacity=14, queues=tuple("abcd")), SetQueueWeights(b"w1", (("a", 2),))
    )

    order = [number // 10 for number in leased(outcome)]
    assert sorted(order) == [1] * 6 + [2] * 6 + [3]
    assert order[:10].count(1) == 6


def test_weighted_choice_finds_a_queue_that_gains_work_during_the_entry(sliced):
    sliced.apply(open_command(capacity=0, queues=("a", "b")), SetQueueWeights(b"w1", (("a", 2),)))
    state = sliced.machine.state
    session = state.sessions[b"w1"]
    selector = Selector(state, session.group, None, 0)
    submit(sliced, (1,), queue="a")
    assert selector.choose(session).peek() is sliced.task(1)

    sliced.cancel(1)
    submit(sliced, (2,), queue="b")

    assert selector.choose(session).peek() is sliced.task(2)


def test_cap_on_a_type_holds_tasks_that_were_already_waiting(broker):
    broker.open(capacity=0, queues=("a", "b"), task_types=())
    submit(broker, (1, 2), queue="a")
    submit(broker, (3,), queue="b")
    submit(broker, (4,), queue="b", task_type="other")
    weights = SetQueueWeights(b"w1", (("b", 1),))

    outcome = broker.apply(SetOverride("type", "send", 1), weights, commands.ChangeCapacity(b"w1", 9))

    assert leased(outcome) == [1, 4]
    assert leased(broker.apply(SetOverride("type", "send"))) == [3, 2]


def test_debounce_collapses_sends_until_the_task_starts(broker):
    flow = FlowSpec(debounce_ms=1_000, debounce_max_wait_ms=2_500)
    submit(broker, (1,), flow)
    broker.wait(1_000)
    reply = broker.submit(spec(2, flow=flow)._replace(payload=b"latest"))

    assert reply.existing[0].task_id == task_id(1)
    assert broker.state(1) == SCHEDULED
    assert broker.node.rows.tables[Table.PAYLOAD] == {keys.seq_key(broker.task(1).seq): b"latest"}
    broker.wait(900)
    submit(broker, (3,), flow)
    broker.wait(600)
    submit(broker, (4,), flow)
    assert leased(broker.open()) == [1]
    assert not broker.submit(spec(5, flow=flow)).existing


@pytest.mark.parametrize(("second_ms", "lasts_ms"), [(5_000, 5_000), (1_000, 2_000), (None, None)])
def test_debounced_task_expires_with_the_last_of_its_sends(broker, second_ms, lasts_ms):
    flow, start_ms = FlowSpec(debounce_ms=500), broker.now_ms
    submit(broker, (1,), flow, expires_at_ms=start_ms + 2_000)
    submit(broker, (2,), flow, expires_at_ms=start_ms + second_ms if second_ms else 0)

    broker.wait((lasts_ms or 9_000) - 100)
    assert broker.state(1) == PENDING
    broker.wait(200)
    assert broker.state(1) == (EXPIRED if lasts_ms else PENDING)


def test_debounce_postpones_a_blocked_task(broker):
    submit(broker, (1,))
    submit(broker, (2,), FlowSpec(debounce_ms=1_000), dependencies=[1])
    broker.wait(900)
    submit(broker, (3,), FlowSpec(debounce_ms=1_000))

    assert broker.state(2) == BLOCKED
    broker.open()
    broker.settle(1)
    assert broker.task(2).due_ms == broker.now_ms + 1_000


def test_overrides_apply_to_waiting_tasks(broker, monkeypatch):
    broker.open(capacity=9)
    broker.apply(SetOverride("queue", "default", 1))

    assert leased(submit(broker, (1, 2))) == [1]
    assert "the override of queue 'default'" in broker.wait_reason(2)
    assert leased(broker.apply(SetOverride("queue", "default"))) == [2]
    submit(broker, (3, 4), FlowSpec(rate_count=1, rate_period_ms=3_600_000, rate_name="vendor"))
    broker.apply(SetOverride("limit", "vendor", 0, 1))
    assert leased(broker.wait(1_000)) == [4]
    monkeypatch.setattr(flow_handlers, "OVERRIDES_MAX", 1)
    assert isinstance(broker.apply(SetOverride("type", "send", 1)).replies[0], BadRequest)


def submit_to_keys(broker, count, each, flow_of_key):
    """Task `10 * key + n` is the nth of its key."""
    for key in range(count):
        submit(broker, range(10 * key, 10 * key + each), flow_of_key(str(key)))


def test_version_2_resizes_every_key_in_one_entry(broker, monkeypatch):
    monkeypatch.setattr(control, "TICK_TASKS_MAX", 2)
    broker.open(capacity=99)
    submit_to_keys(broker, 5, 2, lambda key: FlowSpec(1, key))

    assert leased(broker.apply(SetOverride("limit", "send", 2))) == [1, 11, 21, 31, 41]


def test_raised_limit_reaches_the_keys_in_slices_and_through_a_restart(sliced):
    sliced.open(capacity=99)
    submit_to_keys(sliced, 5, 2, lambda key: FlowSpec(1, key))

    assert leased(sliced.apply(SetOverride("limit", "send", 2))) == [1, 11]
    sliced.node = sliced.node.restart()
    assert sliced.machine.next_due_ms() == sliced.now_ms
    assert [leased(sliced.wait(0)) for _ in range(2)] == [[21, 31], [41]]
    assert sliced.machine.next_due_ms() > sliced.now_ms


def test_lowered_concurrency_holds_at_once_for_every_key(sliced):
    submit_to_keys(sliced, 9, 3, lambda key: FlowSpec(3, key))

    outcome = sliced.apply(SetOverride("limit", "send", 1), open_command(capacity=99))

    assert leased(outcome) == list(range(0, 90, 10))


def test_lowered_rate_holds_for_keys_that_it_reaches_after_the_old_interval(sliced):
    sliced.open(capacity=99)
    submit_to_keys(sliced, 9, 2, lambda key: FlowSpec(rate_count=1, rate_key=key))
    sliced.apply(SetOverride("limit", "send", 0, 1, 60_000))

    assert not any(leased(sliced.wait(5_000)) for _ in range(11))
    assert sorted(number for _ in range(5) for number in leased(sliced.wait(5_000))) == list(range(1, 90, 10))


def test_task_that_declares_a_size_during_a_resize_keeps_the_override(sliced):
    submit_to_keys(sliced, 9, 1, lambda key: FlowSpec(1, key))
    sliced.apply(SetOverride("limit", "send", 2))
    submit(sliced, (81, 82), FlowSpec(5, "8"))

    assert leased(sliced.open(capacity=99))[-2:] == [80, 81]


def test_override_that_changes_before_it_has_reached_every_key_survives_a_restart(sliced):
    submit_to_keys(sliced, 9, 4, lambda key: FlowSpec(1, key))
    for size in (4, 3, 0, 2):
        sliced.apply(SetOverride("limit", "send", size), SetOverride("limit", "unused", size))
        sliced.node = sliced.node.restart()

    assert len(leased(sliced.open(capacity=99))) == 18


def test_work_per_entry_is_bounded(broker, monkeypatch):
    monkeypatch.setattr(control, "TICK_TASKS_MAX", 2)
    monkeypatch.setattr("tq.broker.machine.scheduler.TICK_TASKS_MAX", 2)
    broker.open(capacity=6)
    for key in range(3):
        submit(broker, (key, key + 10), FlowSpec(rate_count=1, rate_key=str(key)))

    assert leased(broker.wait(1_000)) == [10, 11]
    assert leased(broker.wait(0)) == [12]
    submit(broker, (21, 22, 23), FlowSpec(9), expires_at_ms=broker.now_ms + 1)
    broker.now_ms += 1
    broker.settle(0)
    assert [broker.state(number) for number in (21, 22, 23)] == [EXPIRED, EXPIRED, PENDING]


# ---------------------------------------------------------------- random workloads

SIZES = {"a": 1, "b": 2, "": 3}
INTERVAL_MS, BURST = 500, 2


def random_flow(rng, version):
    key = rng.choice(list(SIZES))
    flow = FlowSpec(fair_key=rng.choice(("", "a", "b")), debounce_ms=rng.choice((0, 0, 0, 0, 300)))
    if rng.random() < 0.6:
        flow = FlowSpec(SIZES[key], key, "shared", key == "a", *flow[4:])
    if rng.random() < 0.4:
        flow = flow._replace(rate_count=2, rate_burst=BURST, rate_key=rng.choice("ab"), rate_name="shared")
    if version >= 3 and rng.random() < 0.5:
        tokens = RateSpec(20, 1_000, 4, rng.choice("ab"), "tokens", rng.choice((0, 500, 3_000, 9_000)))
        flow = flow.with_limits([*flow.concurrency_limits, ConcurrencySpec(3)], [*flow.rates, tokens])
        flow = flow._replace(breaker=BreakerSpec(1, 300, key, "shared"))
    return None if rng.random() < 0.15 else flow


def random_command(rng, broker, has_overrides):
    state = broker.machine.state
    number, name = rng.randrange(120), rng.choice("uvw")
    session = state.sessions.get(name.encode())
    leases = [*session.held.items(), *session.revoked] if session else []
    roll = rng.random()
    if roll < 0.3:
        fields = {"queue": rng.choice("xy"), "task_type": rng.choice("st"), "priority": rng.choice((0, 9))}
        fields |= {"timeout_ms": 1_000, "expires_at_ms": rng.choice((0, 0, 0, broker.now_ms + 900))}
        return SubmitTasks((spec(number, flow=random_flow(rng, state.version), **fields),))
    if roll < 0.5 and leases:
        cause = rng.choice((0, 0, Cause.ERROR, *Cause))
        may_pause = state.version >= 3 and cause in (Cause.ERROR, Cause.SNOOZED)
        pause = rng.choice(("", "*", "shared", "unknown")) if may_pause else ""
        item = SettleItem(*rng.choice(leases), int(cause), delay_ms=200, pause=pause)
        return commands.SettleTasks(name.encode(), (item,))
    if roll < 0.6 and has_overrides:
        target = rng.choice((("queue", "x"), ("type", "s"), ("limit", "shared"), ("limit", "tokens")))
        if state.version >= 8:
            key = "" if target[0] == "type" else rng.choice(("", "a", "b"))
            names = ("concurrency", "rate", "burst", *(["weight"] if key and target[0] == "queue" else []))
            values = {name: rng.choice((0, 1, 4)) for name in rng.sample(names, rng.randrange(3))}
            return SetOverride(*SetLimit(*target, key=key).with_values(values))
        return SetOverride(*target, rng.choice((0, 0, 1, 4)), rng.choice((0, 0, 1, 50)))
    some = tuple(lease for lease in leases if rng.random() < 0.5)
    live = rng.choice([task_id(number), *state.live_tasks])
    queues = rng.choice((("x",), ("x", "y")))
    return rng.choice(
        (
            open_command(name, rng.randrange(1, 4), queues=queues, task_types=(), holds=some),
            open_command(name, 2, queues=("x", "y"), task_types=(), holds=tuple(leases)),
            commands.ReleaseLeases(name.encode(), Cause.LEASE_LOST, 1)
            if state.version >= 3 and rng.random() < 0.5
            else commands.CloseSession(name.encode(), Cause.LEASE_LOST),
            UpdatePrefetch(name.encode(), rng.choice((0, 3)), returned=some[:1]),
            SetQueueWeights(name.encode(), rng.choice(((), (("x", 3),)))),
            commands.CancelTask(live, True),
            commands.ChangeTask(live, rng.choice((0, 9)), rng.random() < 0.5),
            commands.RetryTask(task_id(number), -1),
            commands.SetPause("x", rng.random() < 0.2, ""),
            commands.FreeQueueTypes(tuple(state.queue_types_by_number)),
            commands.Tick(),
            commands.Tick(),
        )
    )


@pytest.mark.bulk
@pytest.mark.parametrize("seed", [0, 1, 2, 3, 5, 7])
def test_limits_hold_and_restored_nodes_agree(broker, seed, monkeypatch):
    """The invariants, checked after every entry, show that no eligible task waits beside a free slot."""
    rng, has_overrides = random.Random(seed), seed % 2
    restored, flows, starts = [], {}, defaultdict(dict)
    returned = set()
    for step in range(300):
        if seed >= 3 and step == 60:
            monkeypatch.setattr(control, "TICK_TASKS_MAX", 1)
            monkeypatch.setattr("tq.broker.machine.scheduler.ENTRY_LEASES_MAX", 1 + seed % 3)
            broker.apply(commands.RaiseVersion(3 if seed == 3 else 8))
            restored = [broker.node.restart()]
        broker.now_ms += rng.choice((0, 0, 3, 100, 400, 3_000))
        entry = [random_command(rng, broker, has_overrides) for _ in range(rng.choice((1, 3)))]
        outcome = broker.apply(*entry)
        returned.update(lease for one in entry if isinstance(one, UpdatePrefetch) for lease in one.returned)
        for node in restored:
            theirs = node.apply(len(broker.log), *unpack_entry(broker.log[-1])[:2])
            assert describe_result(theirs) == describe_result(outcome)
            assert node.machine.next_due_ms() == broker.machine.next_due_ms()
        if step % 15 == 0:
            restored = [*restored[-1:], broker.node.restart()]
        for task in outcome.changed:
            is_new = task.state == IN_PROGRESS and task.lease.token == len(broker.log)
            if is_new and task.extras and (flow := task.extras.flow):
                flows[task.task_id, task.lease.token] = flow
                if flow.rate_name == "shared":
                    starts[flow.rate_key][task.task_id, task.lease.token] = broker.now_ms
        sessions = broker.machine.state.sessions.values()
        held = [flows.get(lease) for one in sessions for lease in (*one.held.items(), *one.revoked)]
        running = Counter(flow.concurrency_key for flow in held if flow and flow.concurrency_name == "shared")
        assert has_overrides or all(count <= SIZES[key] for key, count in running.items())

    assert len(flows) > 20
    for leases in () if has_overrides else starts.values():
        times = [at_ms for lease, at_ms in leases.items() if lease not in returned]
        for last, last_ms in enumerate(times):
            assert all(
                last_ms - times[first] >= (last - first + 1 - BURST) * INTERVAL_MS for first in range(last)
            )
