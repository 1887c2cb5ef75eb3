"""Generated conversations obey rule 7, and the model finds each way of breaking it."""

import pytest

from tests.model.conversations.search import check
from tq.broker.machine.workflows import inboxes, past_signals, signals
from tq.client.aio import answers as aio_answers
from tq.messages import LEADER


def test_generated_conversations_obey_the_rule():
    seen, findings = check(range(120))

    assert not findings
    events = ("crash", "failover", "deploy", "cancel", "parking", "retry", "retry from a step", "second task")
    assert all(
        seen[each] for each in (*events, "reply", "Rejected", "NoReply", "TimeoutError", "answer_ignored")
    )


FAULTS = {
    "closing drops a late signal": (inboxes, "_take_late_signal", lambda *_: False),
    "a closed task accepts signals": (signals, "_check_receiver", lambda _: None),
    "a stale node is believed": (aio_answers, "LINEARIZABLE", LEADER),
    "continuing forgets answers": (past_signals, "KEPT_ANSWERS_MAX", 1),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_the_model_finds_a_fault(monkeypatch, fault):
    monkeypatch.setattr(*FAULTS[fault])

    assert any(check([seed])[1] for seed in range(300))
