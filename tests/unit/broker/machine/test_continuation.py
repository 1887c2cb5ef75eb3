"""A task that continues as new. `test_rewind_model` covers every interleaving with its signals."""

import pytest

from tests.unit.broker.machine.scenario import spec, task_id
from tests.unit.broker.machine.workflows import Workflows, call, chain
from tq.broker.machine.commands import AppendValues, RaiseVersion, RecordStep, SettleTasks
from tq.broker.machine.workflows import members, passes, rows, signals, steps
from tq.errors import InvalidStatus
from tq.messages import SettleItem, TaskRef
from tq.messages.workflows import DONE, SIGNAL, WAITING
from tq.model.limits import TIMELINE_RECORDS_MAX
from tq.model.task import BLOCKED, CANCELLED, IN_PROGRESS, NO_COUNTERS, PENDING, Cause, FlowSpec


@pytest.fixture
def broker():
    broker = Workflows()
    broker.submit(spec(1, max_retries=5))
    return broker


@pytest.fixture
def slowly(monkeypatch):
    monkeypatch.setattr(members, "SLICE_MEMBERS_MAX", 1)
    monkeypatch.setattr(passes, "ENTRY_WORK_MAX", 1)


def receive(broker, name="go"):
    """Return the values of all unread signals."""
    values = []
    while (step := broker.wait_for(1, SIGNAL, name, occurrence=len(values) + 1)).state == DONE:
        values.append(step.value)
    return values


def test_the_task_starts_again_in_the_same_entry_with_its_new_payload_and_no_steps(broker):
    broker.save(1, "charge", b"receipt")
    broker.compensate(1, "refund", call(2))
    broker.reply(RecordStep(broker.ref(1, "continue"), b"next", continues=True))
    broker.settle(1, cause=Cause.ERROR, delay_ms=0, progress=(500, "half"))
    broker.wait(1)

    outcome = broker.continue_as_new(1, b"ignored, since a result is final")

    task = broker.task(1)
    assert (task.state, task.counters, task.extras.restarts) == (IN_PROGRESS, NO_COUNTERS, 1)
    assert broker.payload(1) == outcome.payloads[task.seq] == b"next"
    assert (broker.listed(1), broker.owner(1).value_bytes, task.has_progress) == ([], 0, False)
    broker.fail(1)
    assert broker.running() == [], "the compensation has lapsed"


def test_a_later_attempt_that_does_not_save_the_step_does_not_continue(broker):
    broker.reply(RecordStep(broker.ref(1, "continue"), b"next", continues=True))
    broker.settle(1, cause=Cause.RELEASED)

    broker.suspend(1)

    assert (broker.payload(1), len(broker.listed(1))) == (b"payload", 1)


def test_a_full_task_can_continue_and_its_limits_start_afresh(broker, monkeypatch, slowly):
    monkeypatch.setattr(steps, "STEPS_MAX", 2)
    monkeypatch.setattr(steps, "STEPS_BYTES_MAX", 4)
    monkeypatch.setattr(signals, "SIGNALS_MAX", 2)
    for value in (b"ab", b"cd"):
        broker.signal(1, "go", value)
    for occurrence in (1, 2):
        broker.wait_for(1, SIGNAL, "go", occurrence=occurrence)
    broker.reply(RecordStep(broker.ref(1, "continue"), b"n", continues=True))

    broker.suspend(1)

    assert broker.signal(1, "go", b"ef") == TaskRef(task_id(1), BLOCKED)
    assert broker.wait_reason(1).startswith("continuing as new")
    broker.drain_agenda()
    assert receive(broker) == [b"ef"]


def test_a_signal_for_a_wait_that_the_run_left_open_is_kept(broker):
    broker.signal(1, "go", b"read")
    broker.wait_for(1, SIGNAL, "go")
    broker.wait_for(1, SIGNAL, "go", occurrence=2)
    broker.signal(1, "go", b"first")
    broker.signal(1, "go", b"second")

    broker.continue_as_new(1)

    assert [(step.occurrence, step.is_awaited) for step in broker.listed(1)] == [(1, False), (2, False)]
    assert receive(broker) == [b"first", b"second"]


@pytest.mark.parametrize("version", [3, 4])
def test_the_unread_signals_of_earlier_versions_are_kept(version, slowly):
    broker = Workflows(version=version)
    broker.submit(spec(1))
    broker.save(1, "first")
    for value in range(4):
        broker.signal(1, "go", bytes([value]))
    broker.wait_for(1, SIGNAL, "go")
    broker.apply(RaiseVersion(5))

    broker.continue_as_new(1)
    broker.signal(1, "go", b"\4")
    broker.drain_agenda()

    assert receive(broker) == [b"\1", b"\2", b"\3", b"\4"]


def test_a_resent_signal_of_an_earlier_round_is_ignored_while_its_id_is_remembered(broker, monkeypatch):
    monkeypatch.setattr(rows, "PAST_SIGNALS_MAX", 2)
    for signal_id in (1, 2, 3):
        broker.signal(1, "go", signal_id=signal_id)
        receive(broker)
        broker.continue_as_new(1)

    for signal_id in (1, 2, 3):
        broker.signal(1, "go", bytes([signal_id]), signal_id)

    assert receive(broker) == [b"\1"]
    broker.finish(1)
    broker.forget(1)
    assert broker.is_empty()


def test_unfinished_children_are_cancelled_and_compensated_before_the_next_round(broker):
    broker.send(call(2), broker.ref(1, "first"))
    broker.send(call(3), broker.ref(1, "second"))
    broker.compensate(3, "undo", call(4))

    broker.continue_as_new(1)

    assert (broker.state(1), broker.state(2), broker.listed(1)) == (BLOCKED, CANCELLED, [])
    assert isinstance(broker.retry(2).replies[0], InvalidStatus)
    broker.free_revoked_slots()
    assert broker.running() == [4]
    broker.finish(4)
    assert (broker.running(), broker.owner(1).members) == ([1], 0)


def test_a_member_keeps_its_place_and_no_longer_gets_the_previous_result():
    broker = Workflows()
    broker.send(chain(9, call(2), call(1), call(3)))
    broker.finish(2, "input")

    broker.continue_as_new(1)

    assert broker.payload(1) == b"next"
    broker.finish(1, "output")
    assert broker.arguments(3) == ["output"]


def test_the_task_keeps_its_stream_and_its_ordered_key(slowly):
    broker, flow = Workflows(), FlowSpec(concurrency=1, concurrency_key="key", is_ordered=True)
    broker.submit(spec(1, flow=flow), spec(2, flow=flow))
    broker.reply(AppendValues(task_id(1), broker.token(1), 0, (b"item",), checkpoint=b"mark"))
    stream = broker.machine.state.workflows.stored.stream(broker.task(1).seq)

    broker.continue_as_new(1)
    broker.drain_agenda()

    assert (broker.running(), broker.state(2)) == ([1], PENDING)
    assert broker.machine.state.workflows.stored.stream(broker.task(1).seq)[:5] == stream[:5]


def test_a_late_round_has_the_rows_and_the_writes_of_an_early_one(broker, monkeypatch):
    monkeypatch.setattr(rows, "PAST_SIGNALS_MAX", 5)
    broker.node.check_each = False
    apply, writes, costs = broker.apply, [], []
    broker.apply = lambda *commands: writes.append(apply(*commands)) or writes[-1]
    broker.signal(1, "go")
    for number in range(2, 402):
        writes.clear()
        broker.signal(1, "go")
        broker.signal(1, f"name {number}")
        broker.wait_for(1, SIGNAL, "go")
        broker.wait_for(1, SIGNAL, f"name {number}")
        assert broker.wait_for(1, SIGNAL, f"open {number}").state == WAITING
        broker.send(call(number), broker.ref(1, "child"))
        broker.apply(SettleTasks(b"w1", (SettleItem(task_id(number), broker.token(number)),)))
        broker.continue_as_new(1)
        stored = sum(map(len, broker.node.rows.tables.values()))
        timeline = min(broker.task(1).extras.timeline_records, TIMELINE_RECORDS_MAX)
        costs.append((stored - timeline, sum(len(each.writes) for each in writes)))

    assert costs[10] == costs[-1]
    assert (broker.task(1).attempts, broker.listed(1)[0].occurrence) == (1, 1)
