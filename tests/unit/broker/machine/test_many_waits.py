"""A task with more open waits than it lists."""

import pytest

from tests.unit.broker.machine.scenario import spec
from tests.unit.broker.machine.workflows import Workflows, call
from tq.broker.machine.workflows import waits
from tq.messages.workflows import SIGNAL, SLEEP
from tq.model.task import BLOCKED, IN_PROGRESS, SCHEDULED


@pytest.fixture(autouse=True)
def short_list(monkeypatch):
    monkeypatch.setattr(waits, "WAITS_MAX", 3)


def with_open_calls(version=5):
    broker = Workflows(version=version)
    broker.submit(spec(1))
    for number in range(2, 7):
        broker.send(call(number), broker.ref(1, f"call {number}"))
    return broker


@pytest.mark.parametrize(("version", "state"), [(4, BLOCKED), (5, IN_PROGRESS)])
def test_a_signal_that_is_awaited_last_wakes_the_task(version, state):
    broker = with_open_calls(version)
    broker.wait_for(1, SIGNAL, "abort")
    broker.suspend(1)
    assert ("'abort'" in broker.wait_reason(1)) == (version == 5)

    broker.signal(1, "abort")

    assert broker.state(1) == state


def test_the_earliest_deadline_wakes_the_task_however_many_come_before_it():
    broker = with_open_calls()
    for timeout_ms in (90, 80, 70, 60, 10, 50):
        broker.wait_for(1, SLEEP, f"nap {timeout_ms}", timeout_ms)

    broker.suspend(1)

    assert (broker.state(1), broker.task(1).due_ms) == (SCHEDULED, broker.now_ms + 10)


def test_the_last_call_wakes_the_task_and_the_next_run_starts_afresh():
    broker = with_open_calls()
    broker.suspend(1)

    broker.finish(6)

    broker.wait_for(1, SIGNAL, "go")
    broker.suspend(1)
    broker.finish(5)
    assert broker.state(1) == BLOCKED
