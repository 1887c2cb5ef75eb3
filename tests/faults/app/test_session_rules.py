"""The rules for sessions notice each kind of violation."""

import pytest

from tests.faults.app.sessions import Call, find_violations

TEA = {"text": "tea", "task_id": "a", "position": 0, "attempt": 2, "receipt": "1"}
MILK = {"text": "milk", "task_id": "a", "position": 1, "attempt": 3, "receipt": "2"}


def asked(*handlings, is_rejection=False):
    answers = tuple(each | {"is_rejection": is_rejection} for each in handlings)
    return Call("tea", is_asked=True, answers=answers)


CASES = {
    "all is well": (asked(TEA, TEA), [], None),
    "an interrupted step": (asked(TEA), [TEA | {"attempt": 1, "receipt": "3"}], None),
    "a repeated ask reaches the next task": (asked(TEA), [TEA | {"task_id": "b", "attempt": 9}], None),
    "a signal that was not accepted": (Call("rice", is_asked=False), [], None),
    "handled twice": (asked(TEA), [TEA | {"position": 2}], "twice"),
    "a saved step is repeated": (asked(TEA), [TEA | {"attempt": 3, "receipt": "3"}], "handled again"),
    "a replay gets another message": (asked(TEA), [MILK | {"text": "rice"}], "lost one of"),
    "a lost signal": (Call("rice", is_asked=False, accepted_by="a"), [], "lost it"),
    "NoReply": (Call("tea", is_asked=True, error="NoReply()"), [], "NoReply"),
    "no answer": (asked(), [], "no answer"),
    "another caller's answer": (asked(MILK), [], "not its own"),
    "a rejection for a reply": (asked(TEA, is_rejection=True), [], "not its own"),
    "a second answer": (asked(TEA, TEA | {"receipt": "3"}), [], "has changed"),
}


@pytest.mark.parametrize(("call", "more", "violation"), CASES.values(), ids=CASES)
def test_a_message_is_judged_by_the_ledger(call, more, violation):
    found = list(find_violations([call], [TEA, MILK, *more]))

    assert [violation in each for each in found] == ([] if violation is None else [True])
