"""Chains and groups: passing results, failing, resuming, cancelling, deleting and staging."""

import msgpack
import pytest

from tests.unit.broker.machine.scenario import spec, task_id
from tests.unit.broker.machine.workflows import Workflows, call, chain, group, parts
from tq.broker.machine import state as machine_state
from tq.broker.machine.commands import CancelTask, DeleteTasks, RaiseVersion, RetryTask
from tq.broker.machine.handlers import settle
from tq.broker.machine.handlers import submit as task_submit
from tq.broker.machine.workflows import members, passes, submit
from tq.broker.machine.workflows.failure_counts import failed_positions
from tq.errors import BadRequest, InvalidStatus
from tq.messages import Purged, TaskRef
from tq.messages.workflows import AS_PAYLOAD, NO_INPUT
from tq.model import limits
from tq.model.ids import to_text
from tq.model.task import BLOCKED, CANCELLED, COMPLETED, DEAD_LETTER, EXPIRED, IN_PROGRESS, SCHEDULED
from tq.workflows.results import Reference, reference_in


@pytest.fixture
def broker(monkeypatch):
    """Depends on `monkeypatch`, so that the replay has the same limits."""
    broker = Workflows()
    yield broker
    assert broker.replay().machine.digest() == broker.node.restart().machine.digest()


@pytest.fixture
def small_slices(monkeypatch):
    monkeypatch.setattr(members, "SLICE_MEMBERS_MAX", 2)
    monkeypatch.setattr(passes, "ENTRY_WORK_MAX", 3)


@pytest.fixture
def small_parts(monkeypatch):
    monkeypatch.setattr(limits, "WORKFLOW_PART_NODES_MAX", 2)


def test_a_chain_passes_each_result_to_the_next_task(broker):
    reply = broker.send(
        chain(9, call(1), call(2, payload=msgpack.packb([["own"], {}])), call(3, input_mode=NO_INPUT))
    )
    assert reply == TaskRef(task_id(9), BLOCKED)
    assert (broker.running(), broker.arguments(1)) == ([1], [])
    assert broker.wait_reason(2) == f"waiting for its turn in {to_text(task_id(9))}"
    broker.finish(1, {"page": 1})
    assert (broker.running(), broker.arguments(2)) == ([2], [{"page": 1}, "own"])
    assert broker.wait_reason(9) == "running: 1 of 3 tasks completed"
    broker.finish(2, "ignored")
    assert broker.arguments(3) == []
    broker.finish(3, "last")
    assert broker.result(9) == "last"


def test_a_group_collects_results_in_member_order_for_one_join(broker):
    broker.send(chain(9, call(1), group(8, call(2), chain(7, call(3), call(4)), group(6)), call(5)))
    broker.finish(1, "input")
    assert (broker.running(), broker.arguments(2), broker.arguments(3)) == ([2, 3], ["input"], ["input"])
    broker.finish(3, "three")
    broker.finish(4, "four")
    assert broker.state(5) == BLOCKED
    broker.finish(2, "two")
    assert broker.arguments(5) == [["two", "four", []]]


def test_raw_results_are_passed_as_bytes_and_empty_ones_as_nil(broker):
    raw = call(2, is_raw=True, input_mode=AS_PAYLOAD, payload=b"")
    broker.send(chain(9, call(1, is_raw=True), group(8, raw, call(3))))
    broker.settle(1, result=b"{json}")
    assert (broker.payload(2), broker.arguments(3)) == (b"{json}", [b"{json}"])
    broker.settle(2, result=b"\xc1")
    broker.settle(3)
    assert broker.result(9) == [b"\xc1", None]


def test_a_single_task_is_a_workflow(broker):
    assert broker.send(call(1)).task_id == task_id(1)
    broker.fail(1)
    broker.retry(1)
    broker.finish(1, 5)
    assert broker.result(1) == 5


def test_a_delay_counts_from_the_members_turn(broker):
    broker.send(chain(9, call(1), call(2, delay_ms=1_000)))
    broker.wait(5_000)
    broker.finish(1)
    assert broker.state(2) == SCHEDULED
    broker.wait(1_000)
    assert broker.running() == [2]


def test_a_held_member_cannot_be_run_now(broker):
    broker.send(chain(9, call(1), call(2)))
    assert "until its workflow continues" in broker.change(2, run_now=True).replies[0].text


def test_members_and_outside_tasks_can_depend_on_each_other(broker):
    broker.submit(spec(1))
    broker.send(group(9, call(2, dependencies=(1,))))
    broker.submit(spec(3, dependencies=(9,)))
    assert broker.running() == [1]
    broker.finish(1)
    broker.finish(2)
    assert broker.running() == [3]


# ---------------------------------------------------------------- failure


def test_a_failed_member_fails_the_workflow_once_its_group_has_ended(broker):
    broker.send(chain(9, group(8, call(1), call(2), call(4)), call(3)))
    broker.fail(1)
    broker.fail(4)
    assert "it will fail, because ValueError: broken; its member send" in broker.wait_reason(8)
    broker.finish(2)
    assert [broker.state(number) for number in (8, 9, 3)] == [DEAD_LETTER, DEAD_LETTER, CANCELLED]
    assert broker.owner(9).failed_id == task_id(1)
    assert broker.record(9).reason.startswith("ValueError: broken; its member send")


@pytest.mark.parametrize("retried", [9, 8, 1, 3])
def test_a_retry_of_any_part_resumes_from_the_failed_members(broker, retried):
    broker.send(chain(9, call(4), group(8, call(1), call(2)), call(3)))
    broker.finish(4, "input")
    broker.fail(1)
    broker.finish(2, "two")
    broker.retry(retried)
    assert (broker.running(), broker.arguments(1), broker.state(3)) == ([1], ["input"], BLOCKED)
    broker.finish(1, "one")
    assert broker.arguments(3) == [["one", "two"]]


def test_a_member_can_be_retried_while_its_group_runs(broker):
    broker.send(group(9, call(1), call(2)))
    broker.fail(1)
    broker.retry(1)
    assert broker.running() == [1, 2]
    broker.finish(2, 2)
    broker.finish(1, 1)
    assert broker.result(9) == [1, 2]


def test_a_member_whose_dependency_failed_cannot_be_resumed(broker):
    broker.submit(spec(1))
    broker.fail(1)
    broker.send(chain(9, call(2, dependencies=(1,))))
    assert "retry that one first" in broker.retry(2).replies[0].text
    broker.retry(9)
    assert broker.state(9) == DEAD_LETTER


def test_a_cancelled_or_expired_member_fails_the_workflow_when_its_turn_comes(broker):
    broker.send(chain(9, call(1), call(2, expires_at_ms=broker.now_ms + 10)))
    broker.send(chain(8, call(3), group(7, call(4))))
    broker.wait(10)
    broker.cancel(7)
    assert (broker.state(2), broker.state(9), broker.state(8)) == (EXPIRED, BLOCKED, BLOCKED)
    broker.settle(1, 3)
    assert (broker.owner(9).failed_id, broker.owner(8).failed_id) == (task_id(2), task_id(7))


def test_the_error_handler_runs_once_per_failure_with_the_failed_id(broker):
    broker.send(chain(9, call(1), on_error=call(5)))
    broker.send(chain(8, call(2), on_error=call(6, input_mode=AS_PAYLOAD, payload=b"")))
    broker.send(chain(7, call(3), on_error=call(10, input_mode=NO_INPUT)))
    broker.send(chain(11, call(4), on_error=call(12)))
    for number in (1, 2, 3):
        broker.fail(number)
    broker.finish(4)
    assert broker.running() == [5, 6, 10]
    assert broker.arguments(5) == [to_text(task_id(1))]
    assert (broker.payload(6), broker.arguments(10)) == (to_text(task_id(2)).encode(), [])
    broker.settle(5, 6, 10)
    broker.retry(9)
    broker.fail(1)
    (again,) = broker.running()
    assert broker.arguments(again) == [to_text(task_id(1))]


def test_a_refused_error_handler_is_named_in_the_reason(broker, monkeypatch):
    monkeypatch.setattr(task_submit, "QUEUE_TYPES_MAX", 2)
    broker.send(chain(9, call(1), on_error=call(5, task_type="alert")))
    broker.fail(1)
    assert "its error handler was refused" in broker.record(9).reason


def test_results_too_large_to_pass_on_fail_in_version_7_and_a_retry_rescues_them(monkeypatch, small_slices):
    broker = Workflows(version=7)
    monkeypatch.setattr(settle, "PASSED_RESULT_BYTES_MAX", 100)
    monkeypatch.setattr(passes, "PASSED_RESULT_BYTES_MAX", 100)
    broker.send(chain(9, call(1), call(2)))
    broker.finish(1, "x" * 100)
    assert "too large to pass on: the limit is 100" in broker.record(1).reason
    broker.send(group(8, call(3), call(4), call(5)))
    broker.drain_agenda()
    broker.settle(3, 4, 5, result=msgpack.packb("x" * 40))
    broker.drain_agenda()
    assert "too large to pass on: the limit is 100 bytes" in broker.record(8).reason

    broker.apply(RaiseVersion(8))
    broker.retry(8)
    broker.retry(9)
    broker.drain_agenda()
    broker.finish(1, "x" * 100)
    broker.drain_agenda()
    assert stored_reference(broker, 8) == Reference(task_id(8), 1 + 3 * 42)
    assert broker.arguments(2) == ["x" * 100]


def stored_reference(broker, number):
    return reference_in(broker.node.rows.member_result(broker.record(number).seq))


@pytest.mark.parametrize("sizes", [(10, 10, 10, 10, 60), (120, 10, 10, 10, 10)])
def test_a_large_group_and_those_around_it_have_references(broker, monkeypatch, small_slices, sizes):
    monkeypatch.setattr(passes, "PASSED_RESULT_BYTES_MAX", 100)
    broker.send(group(9, group(8, *map(call, range(1, 6))), call(6)))
    broker.drain_agenda()
    for number, size in enumerate((*sizes, 0), 1):
        broker.settle(number, result=msgpack.packb(bytes(size)))
    broker.drain_agenda()

    assert stored_reference(broker, 8) == Reference(task_id(8), inner := 1 + sum(sizes) + 5 * 2)
    assert stored_reference(broker, 9) == Reference(task_id(9), 1 + inner + 2)
    broker.apply(DeleteTasks((task_id(9),)))
    broker.drain_agenda()
    assert broker.is_empty()


def test_a_group_beyond_the_limit_of_a_reader_fails(broker, monkeypatch):
    monkeypatch.setattr(passes, "GROUP_RESULTS_BYTES_MAX", 100)
    broker.send(group(8, call(1)))
    broker.finish(1, "x" * 100)
    assert "too large to pass on: the limit is 100 bytes" in broker.record(8).reason


def test_failures_are_counted_until_a_retry(broker):
    broker.send(chain(9, group(8, *map(call, range(10, 20)), group(7, call(1), call(2))), call(3)))

    def failures():
        return [(broker.owner(n).failed, failed_positions(broker.owner(n))) for n in (7, 8, 9)]

    for number in (1, 2, 19):
        broker.fail(number)
    assert failures() == [(2, [0, 1]), (3, [9, 10]), (3, [0])]
    broker.retry(19)
    assert failures() == [(2, [0, 1]), (2, [10]), (2, [0])]
    broker.cancel(9)
    assert failures() == [(2, [0, 1]), (12, list(range(11))), (13, [0, 1])]
    broker.retry(9)
    assert failures() == [(0, [])] * 3


def test_results_that_nothing_reads_have_no_such_limit(monkeypatch):
    broker = Workflows(version=7)
    monkeypatch.setattr(settle, "PASSED_RESULT_BYTES_MAX", 100)
    broker.send(chain(9, group(8, call(1)), call(2, input_mode=NO_INPUT)))
    broker.finish(1, "x" * 200)
    assert broker.running() == [2]


# ---------------------------------------------------------------- cancelling and deleting


def test_cancelling_stops_what_has_not_finished_and_a_retry_continues(broker):
    broker.send(chain(9, group(8, call(1), call(2)), call(3)))
    broker.finish(1, 1)
    broker.cancel(9)
    assert [broker.state(number) for number in (1, 2, 3, 8, 9)] == [COMPLETED] + [CANCELLED] * 4
    broker.retry(9)
    assert broker.running() == [2]


def test_members_are_kept_as_long_as_their_root(broker):
    broker.send(chain(9, call(1, result_ttl_ms=1), group(8, call(2)), on_error=call(5), result_ttl_ms=5))
    broker.finish(1)
    assert broker.record(1).expiry_key() is None
    assert broker.forget(1).replies == [Purged(0, False)]
    broker.finish(2)
    assert broker.record(9).expiry_key() is not None
    assert broker.forget(9).replies == [Purged(1, False)]
    assert broker.is_empty()


def test_a_workflow_that_is_being_deleted_cannot_be_retried(broker, small_slices):
    broker.send(group(9, *[call(number) for number in range(1, 8)]))
    broker.drain_agenda()
    broker.fail(1)
    replies = broker.apply(
        CancelTask(task_id(9), False), DeleteTasks((task_id(9),)), RetryTask(task_id(1), -1)
    ).replies
    assert isinstance(replies[2], InvalidStatus)
    broker.drain_agenda()
    broker.free_revoked_slots()
    broker.drain_agenda()
    assert broker.is_empty()


def test_each_pass_over_a_large_group_takes_several_entries_and_survives_restarts(broker, small_slices):
    numbers = range(1, 9)
    broker.send(group(9, *map(call, numbers)))
    for act in (lambda: None, lambda: broker.cancel(9), lambda: broker.retry(9)):
        act()
        assert broker.machine.next_due_ms() == broker.now_ms
        broker.node = broker.node.restart()
        assert broker.drain_agenda() >= 3
    for number in reversed(numbers):
        broker.finish(number, number)
    broker.wait(1)
    broker.node = broker.node.restart()
    broker.cancel(9)
    broker.retry(9)
    broker.drain_agenda()
    assert broker.result(9) == list(numbers)


def test_a_group_whose_turn_comes_while_it_is_being_revived_starts_afterwards(broker, small_slices):
    broker.send(chain(99, group(98, *map(call, range(1, 12)))))
    broker.cancel(99)
    broker.drain_agenda()
    broker.retry(99)
    broker.drain_agenda()
    assert broker.running() == list(range(1, 12))


def test_a_small_workflow_does_not_wait_for_a_large_one(broker, small_slices):
    broker.send(group(99, *map(call, range(1, 40))))
    broker.send(chain(98, call(50)))
    broker.wait(1)
    assert broker.state(50) == IN_PROGRESS
    assert broker.state(39) == BLOCKED


# ---------------------------------------------------------------- staging


def test_nothing_runs_until_the_last_part_and_resent_parts_change_nothing(broker, small_parts):
    first, second, last = parts(group(9, call(1), call(2), call(3), call(4)))
    for part in (first, second, first, second):
        assert broker.reply(part) == TaskRef(task_id(9), BLOCKED)
    assert broker.running() == []
    assert broker.wait_reason(9) == "being submitted: 4 of 5 tasks have arrived"
    broker.apply(last, last, first)
    assert broker.running() == [1, 2, 3, 4]
    broker.now_ms += submit.STAGING_MS
    broker.settle(1, 2, 3, 4)
    assert broker.reply(last) == TaskRef(task_id(9), COMPLETED)


def test_an_abandoned_workflow_is_deleted(broker, small_parts):
    first, last = parts(group(9, call(1), call(2)))
    broker.apply(first)
    broker.wait(submit.STAGING_MS)
    assert broker.is_empty()
    assert "send it again" in broker.reply(last).text


def test_an_incomplete_workflow_cannot_be_continued_or_retried_once_cancelled(broker, small_parts):
    first, last = parts(group(9, call(1), call(2)))
    replies = broker.apply(first, CancelTask(task_id(9), False), last, RetryTask(task_id(9), -1)).replies
    assert (type(replies[2]), type(replies[3])) == (BadRequest, InvalidStatus)
    assert broker.is_empty()


def _with_last(part, **fields):
    return part._replace(nodes=(part.nodes[-1]._replace(**fields),))


@pytest.mark.parametrize(
    ("change", "text"),
    [
        (lambda part: part._replace(offset=3, total=4), "earlier parts"),
        (lambda part: part._replace(total=4), "the first part gave 3"),
        (lambda part: _with_last(part, parent_id=None), "its parent is not"),
        (lambda part: _with_last(part, parent_id=task_id(1)), "its parent is not"),
        (lambda part: _with_last(part, parent_id=task_id(20)), "its parent is not"),
        (lambda part: _with_last(part, task=spec(1)), "already in use"),
        (lambda part: _with_last(part, task=spec(22)), "already in use"),
        (lambda part: _with_last(part, task=spec(2, dependencies=(77,))), "does not exist"),
        (lambda part: _with_last(part, task=spec(2, dependencies=(9,))), "cycle"),
        (lambda part: _with_last(part, task=spec(2, task_type="new")), "is the limit"),
    ],
)
def test_a_refused_part_discards_the_whole_workflow(broker, small_parts, monkeypatch, change, text):
    monkeypatch.setattr(task_submit, "QUEUE_TYPES_MAX", 2)
    broker.send(group(20, call(21), call(22)))
    broker.finish(22)
    first, last = parts(group(9, call(1), call(2)))
    broker.apply(first)
    assert text in broker.reply(change(last)).text
    assert sorted(broker.machine.state.live_tasks) == [task_id(20), task_id(21)]
    assert broker.node.rows.get(task_id(9)) is None


def test_a_refused_root_stores_nothing(broker):
    assert "does not exist" in broker.send(call(1, dependencies=(7,))).text
    assert broker.is_empty()


def test_the_machine_limits_width_and_depth(broker, monkeypatch):
    monkeypatch.setattr(submit, "GROUP_MEMBERS_MAX", 2)
    monkeypatch.setattr(submit, "WORKFLOW_DEPTH_MAX", 2)
    assert "members" in broker.send(group(9, call(1), call(2), call(3))).text
    assert "nested" in broker.send(group(9, group(8, group(7)))).text
    assert broker.is_empty()


def test_chains_and_groups_are_not_metered(broker):
    broker.send(chain(9, call(1)))
    broker.finish(1)
    assert list(broker.machine.state.meter.values()) == [machine_state.MinuteCounts(completed=1)]
