"""The machine keeps what workers declare, and applies it to tasks that were submitted before that."""

import pytest

from tests.unit.broker.machine.scenario import spec
from tests.unit.broker.machine.workflows import Workflows, call
from tq.broker.machine import declared_options
from tq.broker.machine.commands import DeclareOptions
from tq.broker.machine.workflows import rows
from tq.messages.declared import DeclaredOptions
from tq.model.retry import CUSTOM, RetryPolicy
from tq.model.task import OMITS_ALL, OMITS_MAX_RETRIES, OMITS_OTHERS, FlowSpec, TaskSpec

LISTED = RetryPolicy(CUSTOM, delays_ms=(1,) * 5)
OPTIONS = DeclaredOptions("send", timeout_ms=9_000, max_retries=0, retry=LISTED, flow=FlowSpec(1, "{user}"))


@pytest.mark.parametrize(
    ("options", "omitted", "expected"),
    [
        (OPTIONS, OMITS_ALL, (9_000, 0, LISTED)),
        (OPTIONS, OMITS_MAX_RETRIES, (300_000, 0, None)),
        (OPTIONS, OMITS_OTHERS, (300_000, 3, LISTED)),
        (OPTIONS, 0, (300_000, 3, None)),
        (OPTIONS._replace(max_retries=-1), OMITS_ALL, (9_000, 5, LISTED)),
        (OPTIONS._replace(task_type="other"), OMITS_ALL, (300_000, 3, None)),
    ],
)
def test_a_task_gets_the_options_that_are_declared_when_it_starts(options, omitted, expected):
    it = Workflows(0)
    it.submit(spec(1, omitted=omitted))
    it.change(1, priority=7)
    it.apply(DeclareOptions((options,)))
    it.node = it.node.restart()

    it.open()

    policy = it.task(1).policy
    assert (policy.timeout_ms, policy.max_retries, policy.retry, policy.priority) == (*expected, 7)


def test_a_type_without_options_and_the_oldest_of_too_many_are_forgotten(monkeypatch):
    monkeypatch.setattr(declared_options, "DECLARED_TYPES_MAX", 3)
    it = Workflows(0)
    it.apply(DeclareOptions(tuple(DeclaredOptions(name, queue="q") for name in "cbac")))
    it.node = it.node.restart()

    it.apply(DeclareOptions((DeclaredOptions("d", queue="q"), DeclaredOptions("c"), DeclaredOptions("e"))))

    assert list(it.node.restart().machine.state.declared) == ["a", "d"]


def test_an_older_cluster_stores_a_compensation_as_its_other_nodes_do():
    it = Workflows(version=7)
    it.submit(spec(1))
    it.compensate(1, "refund", call(2, omitted=OMITS_ALL))
    it.call_with_undo(1, "charge", call(3), call(4, omitted=OMITS_ALL))
    saved = [rows.unpack(it.node.rows.kv_row(rows.value_key(it.task(1).seq, number))) for number in (0, 1)]

    assert len(saved[0][0][0]) == len(saved[1][0][0][0]) == TaskSpec._fields.index("omitted")
