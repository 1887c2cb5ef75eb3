"""The schedule commands, and the leader's plans for them."""

import random
from datetime import UTC, datetime

import pytest

from tests.unit.broker.machine.harness import START_MS, Broker
from tests.unit.broker.machine.scenario import leased, open_command
from tests.unit.broker.machine.schedules import SPEC, workflow_spec
from tq.broker.engine.schedules.planning import next_due_ms, plan_runs
from tq.broker.machine.commands import (
    CancelTask,
    PutSchedule,
    RaiseVersion,
    RemoveSchedule,
    RetireSchedule,
    RunSchedule,
    SetSchedulePause,
    Tick,
)
from tq.errors import BadRequest, ScheduleNotFound
from tq.messages import Changed
from tq.model.metadata import SCHEDULED_AT
from tq.model.task import BLOCKED, EXPIRED, PENDING
from tq.schedules.rules import declared_run_id


def scheduled(spec=SPEC, *, is_declared=False, now_ms=START_MS):
    broker = Broker()
    broker.now_ms = now_ms
    broker.apply(RaiseVersion(2), PutSchedule(spec, is_declared))
    return broker


def reply(broker, command):
    return broker.apply(command).replies[0]


def plan(broker):
    """Move the clock to the next due time, unless it is later already, and return the leader's command."""
    schedule = broker.machine.schedules.records["s"]
    due_ms = next_due_ms(schedule)
    broker.now_ms = max(broker.now_ms, due_ms)
    return plan_runs(schedule, due_ms, broker.now_ms, room=1_000_000)


def due_times(broker):
    return sorted(task.extras.schedule_at_ms for task in broker.machine.state.live_tasks.values())


def test_lost_repeated_and_late_commands_give_one_task_for_each_of_1000_due_times():
    broker, rng, proposed = scheduled(), random.Random(26), []
    broker.node.check_each = False
    end_ms = START_MS + 1_000_000
    while broker.machine.schedules.records["s"].cursor_ms < end_ms:
        broker.now_ms = min(broker.now_ms + rng.randrange(8_000), end_ms)
        proposed.append(plan(broker))
        broker.apply(*rng.choices(proposed[-3:], k=rng.randrange(3)))
        if rng.random() < 0.02:
            broker.node = broker.node.restart()
            broker.node.check_each = False
    assert due_times(broker) == list(range(START_MS + 1_000, end_ms + 1, 1_000))
    assert reply(broker, plan(broker)) == Changed(0, 1, 0), "the backlog is full"


@pytest.mark.parametrize(
    "change", [SetSchedulePause("s", True), RemoveSchedule("s"), PutSchedule(SPEC, False)]
)
def test_plan_for_an_earlier_revision_is_ignored(change):
    broker = scheduled()
    assert broker.apply(change, plan(broker)).replies[1] == Changed(0, 0, 0)
    assert broker.node.restart().machine.digest() == broker.replay().machine.digest()


def test_only_a_new_timing_or_a_change_of_pause_moves_the_cursor():
    broker = scheduled()
    broker.now_ms += 500
    broker.apply(PutSchedule(SPEC._replace(missed="once"), False), SetSchedulePause("s", False))
    assert next_due_ms(broker.machine.schedules.records["s"]) == START_MS + 1_000
    broker.apply(PutSchedule(SPEC._replace(every_ms=2_000), False))
    assert next_due_ms(broker.machine.schedules.records["s"]) == START_MS + 2_500


def test_resent_trigger_is_one_run():
    broker, command = scheduled(), RunSchedule("s", b"1" * 16)
    assert reply(broker, command) == reply(broker, command)
    assert broker.node.restart().machine.schedules.records["s"].runs == ((START_MS, b"1" * 16),)


def test_retired_schedule_is_hidden_until_it_is_declared_again():
    broker = scheduled(is_declared=True)
    assert isinstance(reply(broker, PutSchedule(SPEC, False)), BadRequest)
    broker.now_ms += 5_000
    broker.apply(RetireSchedule("s"), RetireSchedule("unknown"))
    removal = RemoveSchedule("s", broker.machine.schedules.records["s"].revision)
    for command in (SetSchedulePause("s", True), RunSchedule("s", b"1" * 16)):
        assert isinstance(reply(broker, command), ScheduleNotFound)
    broker.apply(PutSchedule(SPEC, True), removal)
    assert reply(broker, plan(broker)) == Changed(5, 0, 0)


def test_limits_on_schedules_and_queue_types(monkeypatch):
    monkeypatch.setattr("tq.broker.machine.schedules.SCHEDULES_MAX", 1)
    monkeypatch.setattr("tq.broker.machine.handlers.submit.QUEUE_TYPES_MAX", 0)
    broker = scheduled()
    assert "limit" in reply(broker, PutSchedule(SPEC._replace(name="other"), False)).text
    assert reply(broker, plan(broker)) == Changed(0, 1, 0)
    assert isinstance(reply(broker, RunSchedule("s", b"1" * 16)), BadRequest)


def test_declared_runs_have_the_ids_of_the_first_release():
    assert declared_run_id("sweep", "default", START_MS).hex() == "97806f0552fb53c18d1854720e4c1af5"


@pytest.mark.parametrize(
    ("cron", "start", "expected"),
    [
        ("30 2 * * *", "2027-03-27 00:00", ["27 01:30", "28 01:00", "29 00:30"]),
        ("30 2 * * *", "2027-10-30 00:00", ["30 00:30", "31 00:30", "01 01:30"]),
        ("30 * * * *", "2027-03-28 00:00", ["28 00:30", "28 01:30", "28 02:30"]),
        ("30 * * * *", "2027-10-31 00:00", ["31 00:30", "31 01:30", "31 02:30"]),
    ],
)
def test_daylight_saving_in_both_directions(cron, start, expected):
    spec = SPEC._replace(every_ms=0, cron=cron, tz="Europe/Paris")
    start_ms = int(datetime.fromisoformat(f"{start}Z").timestamp() * 1000)
    broker = scheduled(spec, now_ms=start_ms)
    for _ in expected:
        broker.apply(plan(broker))
    assert [f"{datetime.fromtimestamp(ms / 1000, UTC):%d %H:%M}" for ms in due_times(broker)] == expected

    for due_ms in due_times(broker):
        late = scheduled(spec._replace(missed="once"), now_ms=start_ms)
        late.now_ms = due_ms + 45 * 60_000
        late.apply(plan(late))
        assert due_times(late) == [due_ms], "after an outage, only the latest runs"


@pytest.mark.parametrize("version", [2, 3])
def test_declaration_replaces_a_run_time_schedule_only_at_version_2(version):
    broker = scheduled()
    broker.apply(RaiseVersion(version))
    assert isinstance(reply(broker, PutSchedule(SPEC, True)), BadRequest) == (version == 3)
    assert broker.machine.schedules.records["s"].is_declared == (version == 2)


@pytest.mark.parametrize("version", [2, 3])
def test_run_has_its_due_time_from_version_3(version):
    broker = scheduled()
    broker.apply(RaiseVersion(version))
    broker.apply(plan(broker))
    (metadata,) = broker.machine.state.metadata.values()
    assert metadata.keys() == ({"a", SCHEDULED_AT} if version == 3 else {"a"})


def scheduled_workflow(width=2, **options):
    broker = Broker()
    broker.apply(RaiseVersion(3), PutSchedule(workflow_spec(width, **options), False))
    return broker


def test_repeated_commands_give_one_workflow_per_due_time_on_every_replica():
    broker = scheduled_workflow()
    for _ in range(3):
        command = plan(broker)
        broker.apply(command, command)
        broker.node = broker.node.restart()
    trigger = RunSchedule("s", b"1" * 16)
    assert reply(broker, trigger) == reply(broker, trigger)
    totals = broker.machine.state.totals
    assert (totals[PENDING], totals[BLOCKED]) == (4 * 2, 4 * 3)
    assert broker.node.restart().machine.digest() == broker.replay().machine.digest()


def test_workflows_catch_up_with_the_latest_due_times_in_bounded_commands():
    broker = scheduled_workflow(width=97)
    broker.now_ms += 5_000_000
    command = plan(broker)
    assert [run[0] - START_MS for run in command.runs] == list(range(4_001_000, 4_006_000, 1_000))
    assert reply(broker, command) == Changed(5, 0, 0)
    assert plan(broker).runs[0][0] == START_MS + 4_006_000


def test_workflow_that_has_not_started_expires_as_a_whole_after_a_restart():
    broker = scheduled_workflow(expires_ms=500)
    broker.apply(plan(broker))
    broker.node = broker.node.restart()
    broker.now_ms += 500
    broker.apply(Tick())
    assert (broker.machine.state.totals[EXPIRED], broker.machine.state.live_tasks) == (1, {})
    broker.now_ms += 1_100
    broker.apply(plan(broker))
    assert (broker.machine.state.totals[EXPIRED], broker.machine.state.live_tasks) == (2, {})


def test_each_node_of_a_workflow_counts_towards_the_limit(monkeypatch):
    monkeypatch.setattr("tq.broker.machine.schedules.SCHEDULES_MAX", 6)
    monkeypatch.setattr("tq.broker.machine.handlers.submit.QUEUE_TYPES_MAX", 1)
    broker = scheduled_workflow()
    broker.apply(PutSchedule(SPEC._replace(name="fits"), False))
    for spec in (SPEC._replace(name="more"), workflow_spec(width=3)):
        assert "limit is 6" in reply(broker, PutSchedule(spec, False)).text
    assert reply(broker, plan(broker)) == Changed(0, 1, 0)
    assert not broker.machine.state.live_tasks, "no part of a refused run stays"


def test_overlap_skip_submits_no_run_until_the_last_has_ended():
    broker = scheduled(SPEC._replace(overlap="skip"))
    assert [reply(broker, plan(broker)) for _ in range(2)] == [Changed(1, 0, 0), Changed(0, 1, 0)]
    (run_id,) = broker.machine.state.live_tasks

    broker.apply(CancelTask(run_id, False))

    assert reply(broker, plan(broker)) == Changed(1, 0, 0)


def test_workflow_that_has_started_does_not_expire():
    broker = scheduled_workflow(expires_ms=500)
    assert leased(broker.apply(plan(broker), open_command(task_types=("t",))))
    before = set(broker.machine.state.live_tasks)
    broker.now_ms += 500

    broker.apply(Tick())

    assert set(broker.node.restart().machine.state.live_tasks) == before
