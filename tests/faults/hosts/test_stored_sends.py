"""The campaign's check of stored sends notices each kind of violation."""

import pytest

from lab.hosts.senders import Send
from tests.faults.hosts.stored_sends import violations

SENDS = [Send(1, 2, "", "a"), Send(3, 6, "", "b"), Send(4, 5, "", "c")]


@pytest.mark.parametrize("stored", ["abc", "acb"])
def test_overlapping_calls_may_be_stored_in_either_order(stored):
    assert violations(SENDS, list(stored)) == []


@pytest.mark.parametrize(
    ("stored", "violation"),
    [
        ("ac", "1 acknowledged tasks are missing, such as b"),
        ("abbc", "3 sends stored 4 tasks"),
        ("abxc", "3 sends stored 4 tasks"),
        ("bac", "a is stored after a task that was sent later"),
    ],
)
def test_a_lost_repeated_or_overtaken_task_is_a_violation(stored, violation):
    assert violations(SENDS, list(stored)) == [violation]


@pytest.mark.parametrize("stored", ["abc", "abcx"])
def test_a_failed_send_is_one_violation_whether_or_not_it_was_stored(stored):
    sends = [*SENDS, Send(7, 8, "timeout", "")]

    assert violations(sends, list(stored)) == ["1 sends failed, the first with timeout"]
