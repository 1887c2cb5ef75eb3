"""An operator pauses one task type."""

from tests.unit.broker.machine.scenario import Scenario, leased, spec
from tq.broker.machine.commands import RaiseVersion, SetOverride
from tq.broker.machine.effects import RecallTasks
from tq.broker.machine.handlers import flow
from tq.errors import BadRequest
from tq.model.task import Cause, FlowSpec

PAUSE, RESUME = (SetOverride("type", "send", paused=each) for each in (True, False))


def test_a_pause_holds_one_type_in_every_queue_until_it_is_resumed():
    it = Scenario()
    it.apply(RaiseVersion(9))
    it.open(capacity=9, queues=("default", "other"), task_types=("send", "import"))
    it.submit(spec(1))
    it.apply(SetOverride("type", "send", 2))
    assert RecallTasks(("type", "send", "")) in it.apply(PAUSE._replace(reason="a bug")).effects
    it.submit(spec(2, queue="other"), spec(3, flow=FlowSpec(fair_key="a")), spec(4, task_type="import"))
    it.settle(1, cause=Cause.SNOOZED, delay_ms=10, pause="*")
    it.node = it.node.restart()

    assert leased(it.wait(10**10)) == []
    assert it.task(4).attempts == 1
    assert it.wait_reason(2) == "task type 'send' is paused: a bug"
    assert len(leased(it.apply(RESUME))) == 2  # its override has stayed


def test_pauses_are_bounded_and_leave_nothing_behind(monkeypatch):
    monkeypatch.setattr(flow, "CAPS_MAX", 1)
    it = Scenario()
    it.apply(RaiseVersion(9))
    replies = it.apply(RESUME, PAUSE, PAUSE, PAUSE._replace(name="other"), RESUME).replies

    assert [isinstance(each, BadRequest) for each in replies] == [False, False, False, True, False]
    assert not it.machine.state.flow.keys
