"""Several limits, costs, pauses and breakers in the state machine."""

import random

import pytest

from tests.sim.flow import FLOWS, VERSION_3_FLOWS, LimitChecker
from tests.unit.broker.machine.harness import describe_result
from tests.unit.broker.machine.scenario import Scenario, codes, leased, leased_to, open_command, spec, task_id
from tq.broker.engine.commit.codec import unpack_entry
from tq.broker.machine import commands
from tq.broker.machine.commands import RecordStep, ReopenKeys, SetOverride, SubmitTasks, UpdatePrefetch
from tq.broker.machine.effects import RecallTasks
from tq.broker.machine.flow import closures
from tq.broker.machine.flow.keys import Key
from tq.broker.machine.gated_fields import find_gated_field
from tq.broker.tables import Table
from tq.messages import SETTLED_UNKNOWN_LIMIT, Reopened, SettleItem, StepRef
from tq.messages.workflows import DONE, FAILED, SIGNAL, WAITING
from tq.model.task import (
    DEAD_LETTER,
    PENDING,
    RETRYING,
    SCHEDULED,
    UNIT_COST,
    BreakerSpec,
    Cause,
    ConcurrencySpec,
    FlowSpec,
    RateSpec,
)

BREAKER = FlowSpec(breaker=BreakerSpec(2, 1_000))
FAST = RateSpec(1_000, burst=1_000)


@pytest.fixture
def broker():
    scenario = Scenario()
    scenario.apply(commands.RaiseVersion(3))
    return scenario


def submit(broker, numbers, flow=None, **fields):
    return broker.apply(SubmitTasks(tuple(spec(number, flow=flow, **fields) for number in numbers)))


def limits(*given, **fields):
    rates = [one for one in given if isinstance(one, RateSpec)]
    return FlowSpec(**fields).with_limits([one for one in given if not isinstance(one, RateSpec)], rates)


def tokens(cost, key=""):
    """Ten a second, with a burst of ten."""
    return RateSpec(10, 1_000, 10, key, "tokens", round(cost * UNIT_COST))


def snooze(broker, number, pause, delay_ms=1_000):
    return broker.settle(number, cause=Cause.SNOOZED, delay_ms=delay_ms, pause=pause)


def fail(broker, *numbers):
    return broker.settle(*numbers, cause=Cause.ERROR)


def restart(broker):
    broker.node = broker.node.restart()


def is_forgotten(broker):
    return not broker.machine.state.flow.keys and list(broker.node.rows.tables[Table.META]) == [b"machine"]


@pytest.mark.parametrize(
    ("row", "label"),
    [
        (limits(FAST, FAST), "a second rate"),
        (limits(ConcurrencySpec(1), ConcurrencySpec(1)), "a second concurrency limit"),
        (limits(tokens(2)), "cost"),
        (BREAKER, "a breaker"),
        (SettleItem(task_id(1), 1, Cause.SNOOZED, pause="*"), "pause"),
    ],
)
def test_version_2_rejects_what_it_lacks(row, label):
    assert find_gated_field(row, 2) == (3, label)


# ---------------------------------------------------------------- several limits and costs


def test_held_task_takes_nothing_from_its_other_limits(broker):
    shared = ConcurrencySpec(2, name="all")
    submit(broker, (1, 2), limits(shared, ConcurrencySpec(1, "a"), RateSpec(2, burst=2)))
    submit(broker, (3, 4), limits(shared, ConcurrencySpec(1, "b"), RateSpec(2, burst=2)))
    restart(broker)

    assert leased(broker.open(capacity=9)) == [1, 3]


def give_back(broker, *numbers):
    leases = tuple((task_id(number), broker.token(number)) for number in numbers)
    return broker.apply(UpdatePrefetch(b"w1", 0, returned=leases))


def test_returned_tasks_are_refunded(broker):
    broker.open(capacity=9)
    submit(broker, (1, 2, 3), limits(tokens(5), RateSpec(2, 3_600_000, 2)))
    broker.wait(400)
    restart(broker)

    assert leased(give_back(broker, 1, 2)) == [1, 2]


def test_refund_does_not_exceed_the_burst(broker):
    broker.open(capacity=9)
    submit(broker, (1, 2, 3), limits(RateSpec(1)))

    assert leased(broker.wait(1_000)) == [2]
    assert leased(give_back(broker, 1)) == []
    assert leased(broker.wait(1_000)) == [1]


def test_version_2_refunds_nothing():
    broker = Scenario()
    broker.apply(commands.RaiseVersion(2))
    broker.open()
    submit(broker, (1,), limits(RateSpec(1)))

    assert leased(give_back(broker, 1)) == []


@pytest.mark.parametrize(("queue", "priority"), [("default", 150), ("default", 255), ("other", 150)])
def test_cheap_tasks_do_not_starve_an_expensive_one(broker, queue, priority):
    broker.open(capacity=99)
    broker.open("w2", capacity=99, queues=("other",))
    submit(broker, (1,), limits(tokens(8)))
    submit(broker, (2,), limits(tokens(30)))
    submit(broker, range(10, 20), limits(tokens(1)), queue=queue, priority=priority)
    restart(broker)

    assert [leased(broker.wait(ms)) for ms in (799, 1)] == [[], [2]]
    assert [leased(broker.wait(ms)) for ms in (2_099, 1)] == [[], [10]]


def test_reserved_task_goes_to_a_worker_that_serves_it(broker):
    broker.open(capacity=2)
    broker.open("w2", capacity=1, queues=("other",))
    submit(broker, (1,), limits(tokens(8)))
    submit(broker, (2,), limits(tokens(10)))
    assert leased(submit(broker, (3,), limits(tokens(1)), queue="other")) == [], "two are left, but reserved"
    broker.apply(commands.SetPause("default", True, ""))

    assert leased_to(broker.wait(1_000)) == {"w2": [3]}
    broker.apply(commands.SetPause("default", False, ""))
    assert leased_to(broker.wait(100)) == {"w1": [2]}


def test_reserved_task_without_a_free_slot_does_not_delay_others(broker):
    broker.open(capacity=2)
    broker.open("w2", capacity=1, queues=("other",))
    submit(broker, (1,), limits(tokens(8)))
    submit(broker, (2,), limits(tokens(10)))
    assert leased(submit(broker, (3,), limits(tokens(1)), queue="other")) == [], "two are left, but reserved"
    assert leased(submit(broker, (4,))) == [4]

    assert leased_to(broker.wait(1_000)) == {"w2": [3]}


def test_two_unnamed_rates_of_a_task_count_separately(broker):
    broker.open(capacity=9)

    assert leased(submit(broker, (1, 2), limits(RateSpec(1, 1_000), FAST))) == [1]
    assert sorted(broker.machine.state.flow.keys) == [("rate", "send", ""), ("rate", "send#2", "")]
    assert [leased(broker.wait(ms)) for ms in (999, 1)] == [[], [2]]


def test_clearing_a_rate_cap_starts_its_tasks_and_leaves_no_timer(broker):
    broker.open(capacity=9)
    broker.apply(SetOverride("queue", "default", rate_count=1))
    assert leased(submit(broker, (1, 2))) == [1]

    assert leased(broker.apply(SetOverride("queue", "default"))) == [2]
    assert broker.machine.state.flow.timers.first() is None


def test_clearing_a_cap_that_was_never_reached_forgets_it(broker):
    broker.apply(SetOverride("queue", "default", 5))
    broker.apply(SetOverride("queue", "default"))

    assert is_forgotten(broker)


def test_raising_a_priority_reorders_the_tasks_of_a_key(broker):
    submit(broker, (1, 2), FlowSpec(concurrency=1), priority=1)

    broker.change(2, 9)

    assert leased(broker.open(capacity=2)) == [2]


@pytest.mark.parametrize(("key", "is_noted"), [("{tenant}", True), ("{", False), ("tenant", False)])
def test_key_that_looks_like_an_unfilled_template_is_noted(broker, key, is_noted):
    submit(broker, (1,), FlowSpec(concurrency=1, concurrency_key=key))

    assert broker.machine.state.flow.unfilled == (
        ("send", ("concurrency", "send", key)) if is_noted else None
    )


def test_task_saves_up_only_in_its_slowest_bucket(broker):
    broker.open(capacity=9)
    own = RateSpec(1, 1_000, 5, "a", "tenant", 5 * UNIT_COST)
    submit(broker, (1,), limits(own._replace(cost_permille=3 * UNIT_COST), tokens(6)))
    submit(broker, (2,), limits(own, tokens(6)))

    assert leased(submit(broker, (3,), limits(tokens(2.5)))) == [3]
    assert "'tenant', key 'a': 1/s; saving up a cost of 5 for" in broker.wait_reason(2)
    assert leased(broker.wait(3_000)) == [2]


def test_cancelling_the_expensive_task_frees_the_key(broker):
    broker.open(capacity=9)
    submit(broker, (1, 2), limits(tokens(6)))

    assert leased(submit(broker, (3,), limits(tokens(1)))) == []
    assert leased(broker.cancel(2)) == [3]


def test_override_changes_what_a_reserved_task_waits_for(broker):
    broker.open(capacity=9)
    submit(broker, (1, 2), limits(tokens(6)))

    assert leased(broker.apply(SetOverride("limit", "tokens", 0, 10, 1_000, 20))) == [2]


def test_largest_cost_of_the_slowest_rate_can_be_stored_and_explained(broker):
    broker.open(capacity=9)
    submit(broker, (1, 2), limits(RateSpec(1, 30 * 86_400_000, cost_permille=10**12)))
    restart(broker)

    assert "may start at 9999-12-31" in broker.wait_reason(2)


def test_debounce_takes_the_latest_cost_only_for_the_same_rate(broker):
    submit(broker, (1,), limits(tokens(1), tokens(2)._replace(name="x"), debounce_ms=100))
    submit(broker, (2,), limits(tokens(5), tokens(9)._replace(name="y"), debounce_ms=100))
    restart(broker)

    assert broker.task(1).extras.costs == (5_000, 2_000)


# ---------------------------------------------------------------- pauses


def test_pause_outlasts_its_task_and_a_restart_and_is_never_shortened(broker):
    flow = limits(FAST._replace(name="api"))
    broker.open(capacity=2)
    submit(broker, (1, 2), flow)

    assert snooze(broker, 1, "api", 5_000).effects == [RecallTasks(("rate", "api", ""))]
    assert snooze(broker, 2, "api").effects == []
    broker.cancel(1)
    broker.cancel(2)
    restart(broker)
    assert leased(submit(broker, (3,), flow)) == []
    assert [leased(broker.wait(ms)) for ms in (4_999, 1)] == [[], [3]]


def test_lease_that_was_never_delivered_is_not_sent_again_under_a_closed_key(broker):
    broker.open(capacity=3)
    submit(broker, (1, 2), limits(FAST))
    submit(broker, (3,))
    snooze(broker, 1, "*")

    assert leased(broker.open(capacity=3)) == [3]
    assert (broker.state(2), broker.task(2).attempts) == (PENDING, 0)


def test_name_picks_the_rate_and_the_limits_that_share_its_key(broker):
    breaker = BreakerSpec(1, 1, "a", "api")
    broker.open()
    submit(
        broker, (1,), limits(ConcurrencySpec(9, "", "api"), RateSpec(9, key="a", name="api"), breaker=breaker)
    )
    snooze(broker, 1, "api")

    assert list(broker.machine.state.flow.closed_ids) == [("api", "a", "breaker"), ("api", "a", "rate")]


def test_pause_holds_the_owner_of_an_ordered_key(broker):
    broker.open(capacity=9)
    submit(broker, (1, 2), limits(ConcurrencySpec(1, "a", "account", True)))
    snooze(broker, 1, "account")

    assert leased(broker.change(1, run_now=True)) == []
    assert leased(broker.wait(1_000)) == [1]


def test_pause_without_a_delay_follows_the_backoff_even_of_a_dead_letter(broker):
    broker.open()
    submit(broker, (1, 2), max_retries=0)
    broker.settle(1, cause=Cause.ERROR, pause="*")

    assert broker.state(1) == DEAD_LETTER
    assert "held by task type 'send': paused by a task until" in broker.wait_reason(2)
    assert [leased(broker.wait(ms)) for ms in (4_000, 2_000)] == [[], [2]]
    assert is_forgotten(broker)
    assert leased(snooze(broker, 2, "*", 0)) == [2]


def test_pause_of_a_type_is_independent_of_its_override(broker):
    broker.open(capacity=2)
    submit(broker, (1, 2, 3, 4))
    snooze(broker, 1, "*")

    assert leased(broker.apply(SetOverride("type", "send", 0, 5), SetOverride("type", "send"))) == []
    restart(broker)
    broker.apply(SetOverride("type", "send", 1))
    assert leased(broker.wait(1_000)) == []
    assert leased(broker.settle(2)) == [3]


def test_unknown_name_pauses_the_type_and_says_so(broker):
    broker.open()
    submit(broker, (1, 2))
    outcome = snooze(broker, 1, "llm")

    assert (codes(outcome), leased(outcome)) == ([SETTLED_UNKNOWN_LIMIT], [])
    assert (
        "pause='llm' names none of this task's limits, so its task type was" in outcome.attempts[0][1].error
    )


def test_reopening_is_bounded_and_names_keys_exactly(broker, monkeypatch):
    monkeypatch.setattr(closures, "TICK_TASKS_MAX", 2)
    broker.open(capacity=9)
    for number, (name, key) in enumerate(
        [("api", ""), ("api", "a"), ("api", "ab"), ("api", "b"), ("api2", "")]
    ):
        submit(broker, (number,), limits(FAST._replace(name=name, key=key)))
        snooze(broker, number, "*")

    replies = broker.apply(ReopenKeys("api", "a"), *[ReopenKeys("api", None)] * 2).replies

    assert replies == [Reopened(1), Reopened(2, has_more=True), Reopened(1)]
    assert list(broker.machine.state.flow.closed_ids) == [("api2", "", "rate")]


# ---------------------------------------------------------------- breakers


@pytest.fixture
def probing(broker):
    """Tasks 1 and 2 have broken the key, 3 probes, and 4 and 5 wait."""
    broker.open(capacity=2)
    submit(broker, range(1, 6), BREAKER, timeout_ms=1_000)
    broker.settle(1, 2, cause=Cause.ERROR, delay_ms=60_000)
    assert leased(broker.wait(1_000)) == [3]
    assert "one task is probing" in broker.wait_reason(4)
    restart(broker)
    return broker


def test_success_resets_the_count_and_a_breaker_is_never_prefetched(broker):
    broker.open()
    broker.apply(UpdatePrefetch(b"w1", 5))

    assert leased(submit(broker, range(1, 6), BREAKER)) == [1]
    assert [
        leased(end(broker, number)) for number, end in enumerate((fail, Scenario.settle, fail, fail), 1)
    ] == [
        [2],
        [3],
        [4],
        [],
    ]


def test_attempts_from_before_the_trip_use_no_retry_and_decide_nothing(broker):
    broker.open(capacity=4)
    submit(broker, range(1, 6), BREAKER._replace(fair_key="a"))
    assert fail(broker, 1, 2).effects == [RecallTasks(("breaker", "send", ""))]
    broker.wait(900)
    fail(broker, 3)

    assert leased(broker.settle(4)) == []
    assert [broker.state(number) for number in (1, 2, 3)] == [RETRYING, RETRYING, PENDING]
    assert broker.task(3).counters.errors == 0
    assert "broken after 3 failures in a row; one task will probe at" in broker.wait_reason(3)
    assert leased(broker.wait(100)) == [5]


def test_successful_probe_reopens_the_key(probing):
    assert leased(probing.settle(3)) == [4, 5]


@pytest.mark.parametrize("end", [lambda broker: fail(broker, 3), lambda broker: broker.wait(8_000)])
def test_failed_or_overrun_probe_starts_another_cooldown(probing, end):
    assert leased(end(probing)) == []
    assert [leased(probing.wait(ms)) for ms in (999, 1)] == [[], [4]]
    assert probing.task(3).counters[:2] == (0, 0)


@pytest.mark.parametrize(
    "end",
    [
        lambda broker: broker.cancel(3, force=True),
        lambda broker: snooze(broker, 3, ""),
        lambda broker: broker.settle(3, cause=Cause.FATAL),
        lambda broker: broker.settle(3, cause=Cause.CRASH),
        lambda broker: broker.apply(UpdatePrefetch(b"w1", 0, returned=((task_id(3), broker.token(3)),))),
        lambda broker: broker.apply(commands.CloseSession(b"w1", Cause.LEASE_LOST), open_command("w2", 9)),
    ],
)
def test_probe_without_a_verdict_is_followed_by_one_other(probing, end):
    assert len(leased(end(probing))) == 1


def test_probes_use_retries_once_the_key_has_been_broken_for_a_day(broker):
    broker.open()
    submit(broker, (1,), FlowSpec(breaker=BreakerSpec(1, closures.OUTAGE_MS_MAX // 3)))
    errors = []
    for _ in range(5):
        fail(broker, 1)
        errors.append(broker.task(1).counters.errors)
        restart(broker)
        assert leased(broker.wait(closures.OUTAGE_MS_MAX // 3)) == [1]

    assert errors == [1, 1, 1, 2, 3]


def test_operator_reopens_a_key_while_it_is_probed(probing):
    assert leased(probing.apply(ReopenKeys("send", ""))) == [4]
    assert leased(fail(probing, 3)) == [5]


def test_task_that_always_fails_does_not_keep_the_key_broken(probing):
    submit(probing, (9,), BREAKER, priority=255)
    fail(probing, 3)
    for _ in range(closures.PROBES_IN_TURN):
        assert leased(probing.wait(1_000)) == [9]
        fail(probing, 9)

    assert probing.state(9) == SCHEDULED
    assert leased(probing.wait(1_000)) == [4]


def test_breaker_counts_across_idle_times_until_it_is_forgotten(broker):
    broker.open()
    for number in (1, 2):
        submit(broker, (number,), BREAKER, max_retries=0)
        fail(broker, number)
    restart(broker)

    assert leased(broker.retry(1)) == []
    broker.cancel(1)
    broker.wait(1_000)
    assert not is_forgotten(broker)
    broker.wait(closures.BREAKER_IDLE_MS)
    assert is_forgotten(broker)


# ---------------------------------------------------------------- durable probes


@pytest.fixture
def durable(probing):
    probing.apply(commands.RaiseVersion(4))
    return probing


def ref(broker, number, name):
    return StepRef(task_id(number), broker.token(number), name, 1)


def save(broker, number, name="step", **fields):
    outcome = broker.apply(RecordStep(ref(broker, number, name), b"", **fields))
    restart(broker)
    return outcome


def is_broken(broker):
    return bool(broker.machine.state.flow.closed_counts["broken"])


def test_result_of_a_probe_reopens_the_key_while_it_runs(durable):
    assert leased(save(durable, 3)) == [4]
    assert leased(durable.settle(4)) == [5]


def test_version_3_ignores_steps_and_keeps_its_row(probing):
    assert leased(save(probing, 3)) == []
    assert len(probing.machine.state.flow.keys["breaker", "send", ""].record()[9]) == 7


@pytest.mark.parametrize(
    "act",
    [
        lambda broker: save(broker, 3, state=WAITING),
        lambda broker: save(broker, 3, closes_signals=True),
        lambda broker: broker.apply(commands.WaitForStep(ref(broker, 3, "approval"), SIGNAL, 0)),
        lambda broker: [save(broker, 3, state=FAILED), save(broker, 3, "fallback")],
        lambda broker: [save(broker, 3, state=FAILED, is_cancelled=True), save(broker, 3, "fallback")],
    ],
    ids=["withdrawal", "forwarding", "wait", "fallback", "cancelled step"],
)
def test_other_things_that_a_probe_saves_are_no_evidence(durable, act):
    act(durable)

    assert is_broken(durable)


def test_result_of_a_cancelled_probe_is_no_evidence(durable):
    stopping = ref(durable, 3, "late")
    save(durable, 3, "first", state=WAITING)
    durable.cancel(3, force=True)

    assert durable.apply(RecordStep(stopping, b"")).replies[0].state == DONE
    assert is_broken(durable)


def test_saved_failure_concerns_only_its_own_probe(durable):
    save(durable, 3, state=FAILED)

    assert leased(snooze(durable, 3, "", 60_000)) == [4]
    assert leased(save(durable, 4)) == [5]


@pytest.mark.parametrize("failing", [3, 4])
def test_failure_on_trial_breaks_the_key_again_and_uses_no_retry(durable, failing):
    save(durable, 3)

    assert leased(fail(durable, failing)) == []
    assert leased(fail(durable, 7 - failing)) == []
    assert [durable.task(number).counters.errors for number in (3, 4)] == [0, 0]
    assert leased(durable.wait(1_000)) == [5]


def test_unrelated_step_causes_one_failed_trial_in_an_outage(durable):
    save(durable, 3, "unrelated")
    fail(durable, 3, 4)
    assert leased(durable.wait(1_000)) == [5]
    assert leased(save(durable, 5, "unrelated")) == []
    fail(durable, 5)
    assert leased(durable.wait(1_000)) == [3]

    assert leased(save(durable, 3, "unrelated")) == []  # a resend
    assert leased(save(durable, 3, "service")) == []
    assert leased(snooze(durable, 3, "", 60_000)) == [4]
    assert leased(save(durable, 4, "service")) == [5]


def test_attempt_that_starts_after_the_trial_counts_as_usual(durable):
    save(durable, 3)
    durable.wait(1_000)
    assert leased(snooze(durable, 4, "", 60_000)) == [5]

    fail(durable, 5)

    assert not is_broken(durable)
    assert durable.task(5).counters.errors == 1


def test_attempt_from_before_the_trip_neither_starts_nor_fails_a_trial(broker):
    broker.apply(commands.RaiseVersion(4))
    broker.open(capacity=4)
    submit(broker, (1, 2, 3), BREAKER)
    broker.settle(1, 2, cause=Cause.ERROR, delay_ms=60_000)
    submit(broker, (4,), BREAKER)
    assert leased(broker.wait(1_000)) == [4]

    save(broker, 3)
    assert is_broken(broker)
    save(broker, 4)
    fail(broker, 3)
    assert not is_broken(broker)


# ---------------------------------------------------------------- against the model

CAUSES = (*[Cause.DONE] * 6, *[Cause.ERROR] * 5, Cause.SNOOZED, *Cause)


def random_command(rng, broker):
    state = broker.machine.state
    name, number, roll = rng.choice("uv"), rng.randrange(200), rng.random()
    session = state.sessions.get(name.encode())
    leases = [*session.held.items(), *session.revoked] if session else []
    if roll < 0.2:
        fields = {"queue": rng.choice("xy"), "priority": rng.choice((0, 9)), "timeout_ms": 1_000}
        return SubmitTasks((spec(number, flow=rng.choice(FLOWS + 3 * VERSION_3_FLOWS), **fields),))
    if roll < 0.35 and leases and state.version >= 4:
        step = StepRef(*rng.choice(leases), rng.choice("abcdef"), 1)
        return RecordStep(step, rng.randbytes(8), state=rng.choice((*[DONE] * 4, FAILED, WAITING)))
    if roll < 0.75 and leases:
        cause = rng.choice(CAUSES)
        pause = rng.choice(("", "", "", "*", "api", "tenant", "unknown")) if cause in (1, 7) else ""
        item = SettleItem(*rng.choice(leases), int(cause), delay_ms=rng.choice((201, 701)), pause=pause)
        return commands.SettleTasks(name.encode(), (item,))
    live = rng.choice([task_id(number), *state.live_tasks])
    return rng.choice(
        (
            *[open_command(name, 3, queues=("x", "y") if name == "u" else ("x",), holds=tuple(leases))] * 3,
            *[commands.Tick()] * 3,
            commands.CloseSession(name.encode(), Cause.LEASE_LOST),
            UpdatePrefetch(name.encode(), 2, returned=tuple(leases[:1])),
            commands.CancelTask(live, True) if rng.random() < 0.5 else commands.ChangeTask(live, 5, True),
            commands.RetryTask(task_id(number), -1),
            ReopenKeys(rng.choice(("api", "tenant", "send")), rng.choice((None, "", "b"))),
        )
    )


def follow_model(broker, seed):
    """Every 20 entries, a node restored from the rows takes over and the former one follows."""
    rng, model, follower = random.Random(seed), LimitChecker(), broker.node.restart()
    for step in range(600):
        if step % 20 == 0:
            follower, broker.node = broker.node, broker.node.restart()
        broker.now_ms += rng.choice((0, 10, 50, 100, 400)) if step % 100 else 8_000
        entry = [random_command(rng, broker) for _ in range(rng.choice((1, 3)))]
        outcome = broker.apply(*entry)
        model.check(broker.machine.state, entry, outcome)
        theirs = follower.apply(len(broker.log), *unpack_entry(broker.log[-1])[:2])
        assert describe_result(theirs) == describe_result(outcome)
    return model.seen


@pytest.mark.bulk
@pytest.mark.parametrize("seed", range(3))
def test_machine_agrees_with_the_model_through_failovers(broker, seed):
    seen = follow_model(broker, seed)

    assert all(seen[event] for event in ("closed rate", "closed breaker", "recovery", "debt"))


@pytest.mark.bulk
def test_durable_probes_agree_with_the_model(broker):
    broker.apply(commands.RaiseVersion(4))

    seen = follow_model(broker, seed=5)

    assert all(seen[event] for event in ("trial", "failed trial", "recovery"))


@pytest.mark.bulk
@pytest.mark.parametrize(
    ("owner", "name", "defect", "violation"),
    [
        (Key, "affords_ms", lambda *_: 0, "a rate is exceeded"),
        (
            Key,
            "affords_ms",
            lambda key, _: key.arrival_us // 1000 + 500,
            "a task that its limits allow waits",
        ),
        (closures, "pause", lambda *_: None, "a task starts under a closed key"),
        (closures, "count_failure", lambda *_: False, "under a closed key|two tasks probe at once"),
    ],
)
def test_model_notices_a_defect(broker, monkeypatch, owner, name, defect, violation):
    monkeypatch.setattr(owner, name, defect)

    with pytest.raises(AssertionError, match=violation):
        follow_model(broker, seed=0)
