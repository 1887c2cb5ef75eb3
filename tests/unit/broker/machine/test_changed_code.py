"""Open waits and saved compensations follow the code that replays them."""

import pytest

from tests.unit.broker.machine.scenario import spec, task_id
from tests.unit.broker.machine.workflows import Workflows, call, parts
from tq.broker.machine.commands import AddSignal, SaveCompensation, WaitForStep
from tq.broker.machine.workflows import steps
from tq.errors import BadRequest, PayloadTooLarge
from tq.messages.workflows import CALL, COMPENSATION, DONE, SIGNAL, SLEEP, TIMED_OUT, WAITING, Compensation
from tq.model.task import BLOCKED, COMPLETED, IN_PROGRESS, SCHEDULED, Cause


class Broker(Workflows):
    """Task 1 is running."""

    def __init__(self, **options):
        super().__init__(**options)
        self.submit(spec(1, max_retries=5))

    def ask(self, *signals, name="next", kind=SIGNAL, timeout_ms=-1):
        return self.reply(
            WaitForStep(self.ref(1, name), kind, timeout_ms, signals=signals, updates_wait=True)
        )

    def replace(self, kind, root, name="book"):
        ref = self.ref(1, name)._replace(signature=b"new", depth=9)
        return self.reply(SaveCompensation(ref, parts(root)[0].nodes, kind))

    def book(self, undo=None):
        (part,) = parts(call(2), self.ref(1, "book"))
        self.reply(part._replace(compensation=undo and Compensation(parts(undo)[0].nodes)))


@pytest.fixture
def broker():
    return Broker()


def test_an_open_wait_is_woken_by_its_new_names_only(broker):
    broker.ask("old", "kept")
    broker.ask("kept", "new")
    broker.suspend(1)
    broker.signal(1, "old")
    assert broker.state(1) == BLOCKED

    broker.signal(1, "new", b"value")

    assert (broker.state(1), broker.ask("other").signal) == (IN_PROGRESS, "new")


@pytest.mark.parametrize(
    ("before", "after"), [(("a",), ("a", "next", "b")), (("a",), ()), ((), ("b", "next"))]
)
def test_an_open_wait_receives_the_oldest_unread_signal_of_a_new_name(broker, before, after):
    broker.ask(*before)
    broker.signal(1, "next" if before else "b", b"first")
    broker.signal(1, "b", b"second")
    broker.save(1, "later")

    step = broker.ask(*after)

    assert (step.state, step.value, step.unread_signals) == (DONE, b"first", 1)
    assert [each.name for each in broker.listed(1)] == ["next", "b", "later"]
    broker.finish(1)
    broker.forget(1)
    assert broker.is_empty()


@pytest.mark.parametrize(("arrival_ms", "state"), [(4, DONE), (5, TIMED_OUT)])
def test_an_overdue_wait_receives_only_a_signal_that_came_in_time(broker, arrival_ms, state):
    broker.ask("a", timeout_ms=5)
    broker.wait(arrival_ms)
    broker.signal(1, "b")
    broker.wait(5)

    assert broker.ask("a", "b").state == state


def test_a_wait_takes_a_timeout_only_if_it_has_no_deadline(broker):
    broker.ask()
    nap = broker.ask(name="nap", kind=SLEEP, timeout_ms=500)
    broker.wait(10)
    due_ms = broker.now_ms + 100

    assert [broker.ask(timeout_ms=each).due_ms for each in (100, 5, -1)] == [due_ms] * 3
    assert broker.ask(name="nap", kind=SLEEP, timeout_ms=5) == nap
    broker.suspend(1)
    assert (broker.state(1), broker.task(1).due_ms) == (SCHEDULED, due_ms)


def test_what_does_not_fit_is_refused_and_changes_nothing(monkeypatch):
    broker = Broker(version=8)  # later versions park the task
    broker.ask("a")
    broker.compensate(1, "book", call(3))
    monkeypatch.setattr(steps, "STEPS_BYTES_MAX", broker.owner(1).value_bytes)

    assert isinstance(broker.ask("a", "b"), PayloadTooLarge)
    assert isinstance(broker.replace(COMPENSATION, call(4, payload=bytes(99))), PayloadTooLarge)
    assert isinstance(broker.replace(CALL, call(4)), BadRequest)
    assert broker.ask("b").state == WAITING


@pytest.mark.parametrize("is_saved", [True, False])
def test_the_latest_compensation_is_sent_with_its_own_expiry_and_is_no_progress(broker, is_saved):
    if is_saved:
        broker.compensate(1, "book", call(3))
    broker.settle(1, cause=Cause.ERROR, delay_ms=0)
    broker.wait(700)

    broker.replace(COMPENSATION, call(4, queue="idle", expires_at_ms=broker.now_ms + 50))

    assert (broker.task(1).counters.errors, broker.listed(1)[0].signature) == (1, b"new")
    broker.wait(300)
    broker.fail(1)
    assert list(broker.machine.state.live_tasks) == [task_id(4)]
    assert broker.task(4).extras.expires_at_ms == broker.now_ms + 50


@pytest.mark.parametrize("undo", [None, call(3)])
@pytest.mark.parametrize("has_completed", [False, True])
def test_a_call_is_compensated_once_by_its_latest_compensation(broker, undo, has_completed):
    broker.book(undo)
    if has_completed:
        broker.finish(2, "seat")

    broker.replace(CALL, call(4))
    broker.replace(CALL, call(5))

    if not has_completed:
        broker.finish(2, "seat")
    assert [(step.kind, step.signature) for step in broker.listed(1)] == [(CALL, b"new"), (COMPENSATION, b"")]
    broker.cancel(1, force=True)
    broker.free_revoked_slots()
    assert (broker.running(), broker.task(5).extras.member.input_seq) == ([5], broker.record(2).seq)
    assert broker.record(1).reason == "cancelled while it waited"
    broker.finish(5)
    assert broker.running() == []


def test_an_open_wait_takes_a_new_signature_and_keeps_it_if_none_is_given(broker):
    broker.ask()
    ref = broker.ref(1, "next")._replace(signature=b"renamed")

    broker.reply(WaitForStep(ref, SIGNAL, updates_wait=True))
    broker.ask()

    assert [each.signature for each in broker.listed(1)] == [b"renamed"]


def test_a_wait_exchanges_its_signal_for_an_older_one_of_a_new_name(broker):
    broker.ask("approve")
    broker.suspend(1)
    broker.signal(1, "withdraw", b"first")
    broker.signal(1, "approve", b"second")

    step = broker.ask("approve", "withdraw")

    assert (step.signal, step.value, step.unread_signals) == ("withdraw", b"first", 1)
    assert broker.ask("approve", name="again").value == b"second"
    broker.finish(1)
    broker.forget(1)
    assert broker.is_empty()


@pytest.mark.parametrize("reason", ["newer", "none", "step", "timeout", "version"])
def test_a_wait_keeps_its_signal(reason):
    broker = Broker(version=8) if reason == "version" else Broker()
    broker.ask("approve")
    for name in {"newer": ("approve", "withdraw"), "none": ("approve",)}.get(reason, ("withdraw", "approve")):
        broker.signal(1, name)
    if reason == "step":
        broker.save(1, "charge")
    elif reason == "timeout":
        broker.settle(1, cause=Cause.TIMEOUT, delay_ms=0)
        broker.wait(60_000)

    assert broker.ask("approve", "withdraw").signal == "approve"


def test_a_full_task_cannot_exchange_a_signal(broker, monkeypatch):
    broker.ask("approve")
    broker.signal(1, "withdraw")
    broker.signal(1, "approve")
    monkeypatch.setattr(steps, "STEPS_BYTES_MAX", 8)

    assert "history is full" in broker.ask("approve", "withdraw").text


@pytest.mark.parametrize(
    ("received", "state"), [((), SCHEDULED), (("checkout",), SCHEDULED), (("add",), COMPLETED)]
)
def test_a_task_that_has_missed_a_starting_signal_is_parked(broker, received, state):
    for name in received:
        broker.signal(1, name)
    broker.ask("add", "checkout", timeout_ms=0)
    broker.save(1, "save")
    for number, name in enumerate(["add", "never awaited"]):
        broker.reply(AddSignal(task_id(1), name, task_id(100 + number), b"", may_start=True))

    broker.finish(1)

    assert broker.state(1) == state
