"""The rules for the agent notice each kind of violation."""

import json

import pytest

from tests.faults.app.agent import STAGES, Conversation, find_violations

ANSWER = "stock price refund model 2"
CALLS = [(name, 1 if STAGES[name] <= STAGES["ask"] else 2) for name in STAGES]


@pytest.mark.parametrize(
    ("calls", "changes", "violation"),
    [
        (CALLS, {}, None),
        ([*CALLS, ("model 2", 3)], {}, None),
        ([*CALLS, ("model 2", 2)], {}, "model 2 ran again"),
        ([*CALLS, ("stock", 2)], {}, "stock ran again"),
        (CALLS, {"is_approved": False}, "does not match the decision"),
        (CALLS, {"streamed": f"stock {ANSWER}"}, "the stream is"),
        (CALLS, {"streamed": "other", "answer": "other"}, "the stream is"),
        (CALLS, {"answer": None}, "no answer"),
    ],
)
def test_a_conversation_is_judged_by_its_ledger(tmp_path, calls, changes, violation):
    ledger = tmp_path / "ledger"
    ledger.write_text(
        "".join(json.dumps({"call": name, "attempt": n, "value": name}) + "\n" for name, n in calls)
    )
    fields = {"is_approved": True, "streamed": ANSWER, "answer": ANSWER, **changes}

    found = list(find_violations(Conversation(ledger, **fields)))

    assert [violation in each for each in found] == ([] if violation is None else [True])
