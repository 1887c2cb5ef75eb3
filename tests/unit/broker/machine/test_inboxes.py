"""Selects, cancelled waits, positions and depth. `test_signal_model` covers the order of signals."""

from itertools import permutations

import pytest

from tests.unit.broker.machine.scenario import spec
from tests.unit.broker.machine.workflows import Workflows
from tq.broker.machine.commands import RaiseVersion, RecordStep, WaitForStep
from tq.broker.machine.workflows import inboxes, members, passes, steps
from tq.errors import BadRequest, PayloadTooLarge
from tq.messages.workflows import DONE, FAILED, SIGNAL, SLEEP, TIMED_OUT, WAITING
from tq.model.task import BLOCKED, IN_PROGRESS, Cause


class Broker(Workflows):
    """Task 1 is running."""

    def __init__(self, version=4):
        super().__init__(version=version)
        self.submit(spec(1, max_retries=10))

    def ask(self, name, kind=SIGNAL, occurrence=1, **fields):
        return self.reply(WaitForStep(self.ref(1, name, occurrence), kind, **fields))

    def err(self, cause=Cause.ERROR, failed_steps=()):
        self.settle(1, cause=cause, delay_ms=0, failed_steps=failed_steps)
        self.wait(1)

    def errors_after(self, name, depth, outcome=DONE, **failure):
        """Fail an attempt, and save a step in the next."""
        self.err(**failure)
        self.reply(RecordStep(self.ref(1, name)._replace(depth=depth), b"", "", outcome))
        return self.task(1).counters.errors


@pytest.fixture
def broker():
    return Broker()


def test_a_select_names_its_signals_in_the_wait_reason_and_is_woken_by_any(broker):
    broker.ask("next", signals=tuple("abcdefg"))
    broker.suspend(1)
    assert "signal 'a' or 'b' or 'c' or 'd' or 'e' or 2 more" in broker.wait_reason(1)
    broker.signal(1, "next")
    assert broker.state(1) == BLOCKED

    broker.signal(1, "g", b"value")

    step = broker.ask("next")
    assert (step.signal, step.value, step.arrival, step.unread_signals) == ("g", b"value", 2, 1)


def test_a_signal_passes_the_waits_that_are_overdue(broker):
    for occurrence, timeout_ms in enumerate((5, 5, -1), 1):
        broker.ask("go", occurrence=occurrence, timeout_ms=timeout_ms)
    broker.wait(5)

    broker.signal(1, "go")

    assert [broker.ask("go", occurrence=each).state for each in (1, 2, 3)] == [TIMED_OUT, TIMED_OUT, DONE]


def test_a_cancelled_wait_stays_cancelled_if_its_first_request_arrives_again(broker):
    broker.ask("go", position=2, is_cancelled=True)
    broker.signal(1, "go")

    step = broker.ask("go")

    assert (step.state, step.is_cancelled, step.position, step.unread_signals) == (FAILED, True, 2, 1)


def test_a_cancelled_sleep_does_not_wake_the_task_until_it_asks_again(broker):
    broker.ask("nap", SLEEP, timeout_ms=10, is_cancelled=True)
    broker.ask("go")
    broker.suspend(1)
    broker.wait(10)
    assert broker.state(1) == BLOCKED

    broker.signal(1, "go")

    step = broker.ask("nap", SLEEP, position=4)
    assert (step.state, step.is_cancelled, step.position) == (DONE, False, 4)


@pytest.mark.parametrize(("has_signal", "state"), [(False, WAITING), (True, TIMED_OUT)])
def test_a_retry_reopens_a_select_that_timed_out_unless_a_signal_has_come_since(broker, has_signal, state):
    broker.ask("next", timeout_ms=5, signals=("a", "b"))
    broker.wait(5)
    broker.ask("next")
    if has_signal:
        broker.signal(1, "b")
    broker.fail(1)

    broker.retry(1)

    assert broker.ask("next").state == state


def test_a_wait_of_version_3_gets_its_signal_although_an_earlier_one_was_never_opened():
    broker = Broker(version=3)
    broker.ask("go", occurrence=2)
    broker.suspend(1)
    broker.apply(RaiseVersion(4))

    broker.signal(1, "go", b"value")

    assert broker.state(1) == IN_PROGRESS
    assert broker.ask("go", occurrence=2).value == b"value"


def test_a_wait_keeps_its_signal_if_passing_it_on_would_exceed_the_limit(broker, monkeypatch):
    monkeypatch.setattr(inboxes, "STEPS_MAX", 1)
    monkeypatch.setattr(inboxes, "SIGNALS_MAX", 0)
    broker.signal(1, "go", b"value")

    refusal = broker.ask("go", is_cancelled=True)

    assert isinstance(refusal, BadRequest) and "10,000 steps" in refusal.text
    assert broker.ask("go").value == b"value"


@pytest.mark.parametrize("has_signal", [False, True])
def test_names_and_notes_count_towards_the_size_limit(broker, monkeypatch, has_signal):
    monkeypatch.setattr(steps, "STEPS_BYTES_MAX", 3)
    if has_signal:
        broker.signal(1, "éé")
    noted = broker.ref(1, "éé")._replace(emitted_before=b"note")

    refusals = broker.apply(
        WaitForStep(broker.ref(1, "next"), SIGNAL, signals=("éé",)),
        WaitForStep(noted, SIGNAL),
        WaitForStep(noted, SLEEP),
        RecordStep(noted, b""),
        RecordStep(broker.ref(1, "step"), b"", emitted=b"note"),
    ).replies

    assert all(isinstance(each, PayloadTooLarge) and "3 bytes in total" in each.text for each in refusals)


def test_the_names_of_selects_count_as_work_when_they_are_deleted(broker, monkeypatch):
    monkeypatch.setattr(members, "SLICE_MEMBERS_MAX", 25)
    monkeypatch.setattr(passes, "ENTRY_WORK_MAX", 25)
    for occurrence in range(1, 6):
        broker.ask("next", occurrence=occurrence, signals=tuple(map(str, range(100))))
    broker.finish(1)

    broker.forget(1)

    assert broker.drain_agenda() >= 4
    assert broker.is_empty()


def test_only_a_step_that_gets_further_resets_the_count_of_failures(broker):
    depths = {"first": 1, "renamed": 1, "renamed again": 1, "second": 2, "unknown": 0}

    assert [broker.errors_after(*each) for each in depths.items()] == [0, 1, 2, 0, 0]


@pytest.mark.parametrize("cause", [Cause.ERROR, Cause.TIMEOUT])
@pytest.mark.parametrize(("version", "is_progress"), [(4, False), (5, True)])
def test_a_step_that_the_last_failure_named_resets_the_count_of_failures(version, is_progress, cause):
    broker = Broker(version)
    broker.errors_after("first", 1)

    broker.errors_after("second", 1, cause=cause, failed_steps=("other", "second"))

    counters = broker.task(1).counters
    assert counters.errors + counters.timeouts == (0 if is_progress else 1)


def test_only_the_steps_of_the_last_failure_count():
    broker = Broker(version=5)
    broker.errors_after("first", 1)
    broker.err(failed_steps=("second",))

    assert broker.errors_after("second", 1, failed_steps=("third",)) == 2
    assert broker.errors_after("fourth", -1, failed_steps=("fourth",)) == 3


def test_a_worker_of_protocol_2_never_resets_the_count_of_failures(broker):
    assert broker.errors_after("first", -1) == 1
    assert broker.errors_after("second", -1, FAILED) == 2
    assert broker.errors_after("second", -1) == 3


@pytest.mark.parametrize(("has_signal", "state"), [(False, WAITING), (True, TIMED_OUT)])
def test_a_retry_reopens_a_wait_likewise_in_version_3(has_signal, state):
    broker = Broker(version=3)
    broker.ask("go", timeout_ms=5)
    broker.wait(5)
    broker.ask("go")
    if has_signal:
        broker.signal(1, "go")
    broker.fail(1)

    broker.retry(1)

    assert broker.ask("go").state == state


@pytest.mark.parametrize("version", [4, 5])
@pytest.mark.parametrize("order", list(permutations((1, 2, 3))))
def test_signals_that_cancelled_waits_return_keep_the_order_of_their_arrival(version, order):
    broker = Broker(version)
    values = [b"1", b"2", b"3", b"4"]
    for value in values:
        broker.signal(1, "go", value)
    assert [broker.ask("go", occurrence=each).value for each in (1, 2, 3)] == values[:3]

    for position, occurrence in enumerate(order, 1):
        broker.ask("go", occurrence=occurrence, position=position, is_cancelled=True)

    assert [broker.ask("go", occurrence=each).value for each in (4, 5, 6, 7)] == values


def test_a_signal_wakes_a_waiting_task_in_version_3():
    broker = Broker(version=3)
    broker.ask("go")
    broker.suspend(1)

    broker.signal(1, "go", b"value")

    assert broker.ask("go").value == b"value"


def test_a_task_from_version_3_receives_a_signal_of_a_new_name_after_the_upgrade():
    broker = Broker(version=3)
    broker.signal(1, "old", b"1")
    broker.apply(RaiseVersion(4))

    broker.signal(1, "new", b"2")

    assert [broker.ask(name).value for name in ("new", "old")] == [b"2", b"1"]


def test_a_result_replaces_the_bytes_of_a_saved_failure_in_version_3():
    broker = Broker(version=3)
    broker.reply(RecordStep(broker.ref(1, "pay"), b"failure", state=FAILED))

    assert broker.save(1, "pay", b"ok").value == b"ok"
    assert broker.owner(1).value_bytes == len(b"ok")
