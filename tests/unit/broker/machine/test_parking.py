"""Code that cannot replay a task parks it, and other code gets it."""

import random

import pytest

from tests.unit.broker.machine.harness import describe_result
from tests.unit.broker.machine.scenario import leased, leased_to, open_command, spec, task_id
from tests.unit.broker.machine.workflows import Workflows, call
from tq.broker.engine.commit.codec import unpack_attempt, unpack_entry
from tq.broker.machine import parking, scheduler
from tq.broker.machine.commands import (
    ChangeCapacity,
    DrainSessions,
    ReplayTask,
    SetOverride,
    SetPause,
    UpdatePrefetch,
)
from tq.broker.machine.handlers import tick
from tq.broker.machine.versions import SUPPORTED_VERSION
from tq.broker.tables import Table
from tq.errors import InvalidStatus, TaskNotFound
from tq.messages.workflows import CALL, DONE, SIGNAL, SLEEP, WAITING
from tq.model.task import (
    BLOCKED,
    CANCELLED,
    COMPLETED,
    DEAD_LETTER,
    EXPIRED,
    IN_PROGRESS,
    NO_COUNTERS,
    PAUSE_ALL,
    PENDING,
    RETRYING,
    SCHEDULED,
    BreakerSpec,
    Cause,
    FlowSpec,
)

REASON = "step 'quote': TypeError: no field 'vat'"
KINDS = pytest.mark.parametrize("fields", [{}, {"flow": FlowSpec(concurrency=50)}], ids=["plain", "keyed"])
HOUR_MS = 3_600_000


class Deploys(Workflows):
    """Starts with the worker w1, which runs the code `bad`."""

    def __init__(self, capacity=100, version=SUPPORTED_VERSION):
        super().__init__(0, version)
        self.deploy("w1", "bad", capacity)

    def deploy(self, name, code, capacity=100, *, release="", **fields):
        return self.apply(open_command(name, capacity, **fields)._replace(code=code, release=release))

    def park(self, *numbers, cause=Cause.ERROR, **fields):
        return self.settle(*numbers, cause=cause, error="Traceback", park_reason=REASON, **fields)

    def count(self):
        return sum(self.machine.state.parked.counts.values())

    def attempts(self):
        return [unpack_attempt(row) for _, row in sorted(self.node.rows.tables[Table.ATTEMPT].items())]

    def is_idle(self):
        return (self.machine.next_due_ms() or HOUR_MS + self.now_ms) > self.now_ms


def parked(*numbers, **fields):
    it = Deploys()
    it.submit(*[spec(number, **fields) for number in numbers])
    it.park(*numbers)
    return it


@pytest.mark.parametrize("cause", [cause for cause in Cause if cause != Cause.DONE])
def test_parking_uses_no_count_and_compensates_nothing(cause):
    it = Deploys()
    it.submit(spec(1, max_retries=0))
    it.compensate(1, "refund", call(2))

    it.park(1, cause=cause, delay_ms=0)

    task = it.task(1)
    assert (task.state, task.attempts, task.counters, it.count()) == (SCHEDULED, 0, NO_COUNTERS, 1)
    assert list(it.machine.state.live_tasks) == [task_id(1)]
    assert it.wait_reason(1).startswith(f"parked: {REASON} (code bad); next try: when a worker of other")


def test_the_reason_names_the_release():
    it = Deploys()
    it.deploy("w1", "v2", release="v2")
    it.submit(spec(1))
    it.park(1)
    it.wait(1_000)

    assert it.wait_reason(1) == f"parked: {REASON} (release v2); next try: running on worker w1, attempt 1"


def test_a_completed_attempt_and_an_older_cluster_do_not_park():
    it, older = Deploys(), Deploys(version=4)
    for each, cause in ((it, Cause.DONE), (older, Cause.ERROR)):
        each.submit(spec(1))
        each.park(1, cause=cause)

    assert (it.state(1), older.state(1)) == (COMPLETED, RETRYING)


def test_the_backoff_doubles_to_an_hour_and_one_attempt_row_is_kept():
    it = Deploys()
    it.submit(spec(1))
    it.settle(1, cause=Cause.ERROR, error="earlier", delay_ms=1)
    it.wait(1)
    delays = []
    for _ in range(15):
        it.park(1)
        delays.append(it.task(1).due_ms - it.now_ms)
        assert leased(it.wait(delays[-1] - 1)) == []
        assert leased(it.wait(1)) == [1]

    assert delays == [1_000 << doublings for doublings in range(12)] + [HOUR_MS] * 3
    assert [(each.number, each.error) for each in it.attempts()] == [(1, "earlier"), (2, "Traceback")]
    assert (it.task(1).attempts, it.task(1).counters.errors, it.count()) == (2, 1, 1)


@pytest.mark.parametrize("end", ["complete", "fail", "suspend", "lose", "cancel"])
def test_a_run_that_does_not_park_clears_the_mark(end):
    it = parked(1)
    it.wait(1_000)
    if end == "suspend":
        it.wait_for(1, SIGNAL, "go")
    {
        "complete": it.finish,
        "fail": it.fail,
        "suspend": it.suspend,
        "lose": lambda _: it.close(),
        "cancel": lambda number: it.cancel(number, force=True),
    }[end](1)

    assert it.count() == 0
    assert all(each.error != "Traceback" for each in it.attempts())


@KINDS
def test_a_rollback_resumes_all_in_bounded_entries(fields, monkeypatch):
    monkeypatch.setattr(parking, "RESUMED_MAX", 2)
    it = parked(*range(1, 6), **fields)
    it.close()
    it.node = it.node.restart()

    assert leased(it.deploy("w2", "good")) == [1, 2]
    it.node = it.node.restart()
    assert not it.is_idle() and it.count() == 3
    assert [leased(it.wait(0)), leased(it.wait(0))] == [[3, 4], [5]]
    assert it.is_idle() and it.wait_reason(1) == "running on worker w2, attempt 1"
    it.node = it.node.restart()
    it.settle(*range(1, 6))
    assert it.attempts() == []


def test_only_other_code_that_can_take_the_task_resumes_it():
    it = parked(1)
    it.close()

    assert leased(it.deploy("w1", "bad")) == []
    assert leased(it.deploy("w2", "good", task_types=("other",))) == []
    assert leased(it.deploy("w3", "good", 0)) == []
    assert it.state(1) == SCHEDULED and it.is_idle()
    assert leased_to(it.apply(ChangeCapacity(b"w3", 1))) == {"w3": [1]}


@KINDS
@pytest.mark.parametrize("queues", [("default",), ("default", "other")], ids=["same group", "other group"])
def test_one_remaining_old_worker_finishes_them(fields, queues):
    it = parked(*range(1, 8), **fields)

    assert leased_to(it.deploy("old", "good", 1, queues=queues)) == {"old": [1]}
    for number in range(1, 7):
        assert it.is_idle()
        assert leased(it.wait(number * 1_000)) == [], "a backoff that ends does not try the same code"
        assert leased_to(it.settle(number)) == {"old": [number + 1]}


def test_a_task_goes_to_other_code_in_the_entry_that_parks_it():
    it = Deploys()
    it.submit(spec(1))
    it.deploy("old", "good", 1)

    assert leased_to(it.park(1)) == {"old": [1]}
    assert leased(it.park(1)) == [] and it.is_idle() and it.count() == 1
    assert leased_to(it.deploy("fix", "fixed")) == {"fix": [1]}


def test_it_is_tried_again_on_the_same_code_once_the_other_drains():
    it = parked(1, 2)
    it.deploy("old", "good", 1)
    it.apply(DrainSessions("old"))

    assert leased_to(it.wait(1_000)) == {"w1": [2]}


@KINDS
def test_a_busy_worker_of_other_code_prefetches_it(fields):
    it = parked(1, 2, 3, **fields)
    it.deploy("old", "good", 1)

    assert leased_to(it.apply(UpdatePrefetch(b"old", 1))) == {"old": [2]}
    assert it.is_idle()


def test_a_task_that_cannot_be_prefetched_waits_for_a_slot_without_spinning():
    it = parked(1, 2, flow=FlowSpec(rate_count=100, rate_burst=100))
    it.deploy("old", "good", 1)

    assert leased(it.apply(UpdatePrefetch(b"old", 5))) == [] and it.is_idle()
    assert leased(it.wait(1_000)) == [] and it.is_idle()
    assert leased_to(it.settle(1)) == {"old": [2]}


@KINDS
def test_putting_tasks_back_is_bounded(fields, monkeypatch):
    monkeypatch.setattr(scheduler, "TICK_TASKS_MAX", 2)
    it = parked(*range(1, 7), **fields)
    it.deploy("old", "good", 1)

    it.wait(1_000)

    assert it.machine.state.totals[PENDING] == 3
    it.wait(0), it.wait(0)
    assert it.machine.state.totals[SCHEDULED] == 5


def test_a_tick_ends_a_bounded_number_of_backoffs(monkeypatch):
    monkeypatch.setattr(tick, "TICK_TASKS_MAX", 2 * parking.PARKED_WEIGHT)
    it = parked(1, 2, 3)

    assert [leased(it.wait(1_000)), leased(it.wait(0))] == [[1, 2], [3]]


def test_pauses_and_caps_hold_a_resumed_task():
    it = parked(1, 2, 3)
    it.apply(SetPause("default", True, ""), SetOverride("type", "send", 2))
    it.deploy("old", "good", 3)
    assert it.wait_reason(1).endswith("; next try: queue 'default' is paused") and it.is_idle()

    assert leased_to(it.apply(SetPause("default", False, ""))) == {"old": [1, 2]}


@KINDS
@pytest.mark.parametrize("queues", [("default",), ("default", "a"), ("default", "z")])
def test_a_last_attempt_runs_alone_on_other_code(fields, queues):
    it = Deploys()
    it.submit(spec(1, **fields))
    it.settle(1, cause=Cause.CRASH), it.settle(1, cause=Cause.CRASH)
    it.park(1)

    assert leased_to(it.deploy("old", "good", queues=queues)) == {"old": [1]}
    assert it.wait_reason(1).endswith("so the worker starts no other task")


def test_too_many_codes_cannot_pass_a_task_around():
    it = Deploys()
    it.submit(spec(1))
    for number in range(parking.CODES_MAX + 1):
        it.deploy(f"w{number + 2}", f"bad {number}")
    for _ in range(parking.CODES_MAX + 1):
        it.park(1)

    assert it.state(1) == SCHEDULED and it.is_idle()
    it.node = it.node.restart()
    assert leased(it.wait(HOUR_MS)) == [1]


def test_each_of_many_deploys_tries_it_at_once():
    it = parked(1)
    it.close()
    for number in range(2 * parking.CODES_MAX):
        it.now_ms += parking.CODE_CYCLE_MS
        assert leased(it.deploy("w1", f"bad {number}")) == [1]
        it.park(1)


def test_it_keeps_its_ordered_key_and_frees_its_concurrency():
    it = Deploys()
    ordered, limited = FlowSpec(concurrency=1, is_ordered=True), FlowSpec(concurrency=1, concurrency_name="b")
    it.submit(spec(1, flow=ordered), spec(2, flow=ordered), spec(3, flow=limited), spec(4, flow=limited))

    assert leased(it.park(1, 3)) == [4]


def test_it_trips_no_breaker_and_pauses_no_key():
    it = Deploys()
    it.submit(spec(1, flow=FlowSpec(breaker=BreakerSpec(1, 60_000))))
    it.park(1, pause=PAUSE_ALL, delay_ms=60_000)

    assert leased(it.wait(1_000)) == [1]


def test_a_signal_is_kept_and_does_not_end_the_backoff():
    it = Deploys()
    it.submit(spec(1))
    it.wait_for(1, SIGNAL, "go", 1_000)
    it.suspend(1)
    it.reply(ReplayTask(task_id(1)))
    it.wait_for(1, SIGNAL, "go", 1_000)
    it.park(1)

    assert it.signal(1, "go", b"now").state == SCHEDULED
    it.deploy("w2", "good")
    assert it.wait_for(1, SIGNAL, "go").value == b"now"


def test_its_caller_keeps_waiting():
    it = Deploys()
    it.submit(spec(1))
    it.call_and_wait(1, call(2))
    it.park(2)

    assert it.state(1) == BLOCKED


def test_a_cancel_compensates_it():
    it = Deploys()
    it.submit(spec(1))
    it.compensate(1, "refund", call(2))
    it.park(1)

    it.cancel(1)

    assert (it.state(1), it.state(2), it.count()) == (CANCELLED, IN_PROGRESS, 0)


def test_only_a_task_that_has_reached_no_step_expires():
    it = Deploys()
    it.submit(*[spec(number, expires_at_ms=it.now_ms + 500) for number in (1, 2, 3)])
    it.save(2, "charge")
    it.signal(3, "early")
    it.park(1, 2, 3)

    it.wait(500)

    assert [it.state(number) for number in (1, 2, 3)] == [EXPIRED, SCHEDULED, EXPIRED]


# ---------------------------------------------------------------- replaying now

RUN_NOW = pytest.mark.parametrize(
    "run", [lambda it: it.change(1, run_now=True), lambda it: it.apply(ReplayTask(task_id(1)))]
)


@RUN_NOW
@pytest.mark.parametrize("timeout_ms", [-1, HOUR_MS])
def test_a_wait_for_a_signal_is_replayed_and_keeps_its_deadline(run, timeout_ms):
    it = Deploys()
    it.submit(spec(1))
    before = it.wait_for(1, SIGNAL, "go", timeout_ms)
    it.suspend(1)
    it.wait(10)

    assert leased(run(it)) == [1]
    assert it.wait_for(1, SIGNAL, "go", timeout_ms) == before


@RUN_NOW
def test_a_wait_for_a_child_is_replayed(run):
    it = Deploys()
    it.submit(spec(1))
    it.call_and_wait(1, call(2))

    assert leased(run(it)) == [1]
    assert it.wait_for(1, CALL, "child").state == WAITING


@RUN_NOW
def test_a_parked_task_is_tried_now_and_its_sleep_goes_on(run):
    it = Deploys()
    it.submit(spec(1))
    it.wait_for(1, SLEEP, "nap", HOUR_MS)
    it.park(1)

    assert leased(run(it)) == [1]
    assert it.wait_for(1, SLEEP, "nap").state == WAITING


def test_only_run_now_ends_a_sleep():
    it = Deploys()
    it.submit(spec(1))
    it.wait_for(1, SLEEP, "nap", HOUR_MS)
    it.suspend(1)

    it.apply(ReplayTask(task_id(1)))
    assert it.wait_for(1, SLEEP, "nap").state == WAITING
    it.suspend(1)
    it.change(1, run_now=True)
    assert it.wait_for(1, SLEEP, "nap").state == DONE


def test_a_replay_starts_no_other_task():
    it = Deploys()
    it.submit(spec(1), spec(2, delay_ms=5_000), spec(3, dependencies=[1]), spec(4), spec(5), spec(6))
    it.save(4, "first"), it.save(5, "first")
    it.settle(4, cause=Cause.ERROR), it.settle(5, cause=Cause.SNOOZED, delay_ms=5_000), it.fail(6)

    replies = it.apply(*[ReplayTask(task_id(number)) for number in range(1, 8)]).replies

    assert list(map(type, replies)) == [InvalidStatus] * 6 + [TaskNotFound]
    states = [it.state(number) for number in range(1, 7)]
    assert states == [IN_PROGRESS, SCHEDULED, BLOCKED, RETRYING, SCHEDULED, DEAD_LETTER]


def test_version_4_refuses_to_run_a_task_that_waits_for_a_signal():
    it = Deploys(version=4)
    it.submit(spec(1))
    it.wait_for(1, SIGNAL, "go")
    it.suspend(1)

    assert isinstance(it.change(1, run_now=True).replies[0], InvalidStatus)


# ---------------------------------------------------------------- generated deploys

FLOWS = (
    None,
    None,
    FlowSpec(concurrency=2),
    FlowSpec(concurrency=1, concurrency_name="ordered", is_ordered=True),
    FlowSpec(rate_count=5, rate_burst=2, rate_name="rate"),
)


def _disturb(it, rng):
    name, number = rng.choice(("w1", "w2", "w3")), rng.randrange(1, 13)
    queues = rng.choice((("default",), ("default", "other")))
    is_live = task_id(number) in it.machine.state.live_tasks
    rng.choice(
        (
            lambda: it.deploy(name, rng.choice(("bad", "worse", "good")), rng.randrange(3), queues=queues),
            lambda: it.close(name, Cause.RELEASED),
            lambda: it.apply(UpdatePrefetch(name.encode(), rng.randrange(3))),
            lambda: it.apply(SetPause("default", rng.random() < 0.3, "")),
            lambda: it.apply(ReplayTask(task_id(number))),
            lambda: it.change(number, rng.choice((None, 200)), run_now=True),
            lambda: is_live and it.signal(number, "go"),
            lambda: it.wait(rng.choice((1, 1_000, 9_000))),
        )
    )()


def _run(it, number):
    """Only the code `good` can replay a task. It waits for a signal until a deadline."""
    if it.machine.state.sessions[it.task(number).lease.session_id].code != "good":
        it.park(number)
    elif it.wait_for(number, SIGNAL, "go", 20_000).state == WAITING:
        it.suspend(number)
    else:
        it.finish(number)


@pytest.mark.bulk
@pytest.mark.parametrize("seed", range(12))
def test_generated_deploys_never_spin_diverge_or_fail_a_task(seed):
    rng, it = random.Random(seed), Deploys(2)
    it.submit(*[spec(number, flow=rng.choice(FLOWS), timeout_ms=HOUR_MS) for number in range(1, 13)])
    for _ in range(60):
        restarted = it.node.restart()
        outcome = it.wait(rng.choice((0, 0, 1_000)))
        again = restarted.apply(len(it.log), *unpack_entry(it.log[-1])[:2])
        assert describe_result(again) == describe_result(outcome)
        _disturb(it, rng)
        if rng.random() < 0.5:
            entries = len(it.log)
            while it.running() or not it.is_idle():
                _run(it, rng.choice(it.running())) if it.running() else it.wait(0)
                assert len(it.log) < entries + 120, "it comes to rest while no time passes"

    for name in ("w1", "w2", "w3"):
        it.close(name, Cause.RELEASED)
    it.apply(SetPause("default", False, ""))
    it.deploy("w1", "good")
    assert not it.machine.state.parked.backlogs
    for _ in range(100):
        _run(it, it.running()[0]) if it.running() else it.wait(20_000)
    records = [it.record(number) for number in range(1, 13)]
    assert {record.state for record in records} == {COMPLETED}
    assert not any(any((record.counters or NO_COUNTERS)[:4]) for record in records)
