"""The rows of emitted values: appending, fencing, limits and deletion."""

import pytest

from tests.unit.broker.machine.scenario import spec, task_id
from tests.unit.broker.machine.workflows import Workflows, call, chain
from tq.broker.machine.commands import AppendValues, DeleteTasks, RecordStep, RetryTask, SubmitTasks
from tq.broker.machine.effects import StreamExtended
from tq.broker.machine.workflows import members, rows, streams
from tq.errors import BadRequest, LeaseLost, PayloadTooLarge
from tq.messages import Emitted
from tq.model.task import BLOCKED, IN_PROGRESS


class Streams(Workflows):
    def __init__(self):
        super().__init__()
        self.apply(SubmitTasks((spec(1),)))

    def emit(self, *values, offset=0, checkpoint=b"", number=1, **fields):
        return self.reply(
            AppendValues(task_id(number), self.token(number), offset, values, checkpoint, **fields)
        )

    def follow(self, caller, child):
        self.send(call(child), self.ref(caller, "child"))
        self.emit(number=caller, checkpoint=b"c", follows=((task_id(child), 0),))

    def items(self):
        """Return the values, with the attempt's number for a restart marker."""
        stored, seq, found = self.machine.state.workflows.stored, self.owner(1).seq, []
        for number in range(stored.stream(seq).segments):
            assert stored.segment_start(seq, number) == len(found)
            attempt, values = stored.segment(seq, number)
            found += [attempt, *values] if attempt else values
        assert stored.stream(seq).items == len(found)
        return found

    def run_again(self, *, restart=False):
        self.fail(1)
        self.apply(RetryTask(task_id(1), -1, restart))
        self.drain_agenda()


@pytest.fixture
def broker():
    return Streams()


def test_values_that_are_sent_again_are_stored_once(broker):
    assert broker.emit(b"a", b"b") == Emitted(0)
    broker.emit(b"a")
    broker.emit(b"a", b"b", b"c")
    broker.emit(b"c", b"d", offset=2)
    assert broker.items() == [b"a", b"b", b"c", b"d"]


def test_a_gap_is_rejected(broker):
    broker.emit(b"a")
    assert isinstance(broker.emit(b"c", offset=2), BadRequest)
    assert broker.items() == [b"a"]


def test_a_retry_follows_a_marker_and_fences_the_earlier_attempt(broker):
    stale = AppendValues(task_id(1), broker.token(1), 1, (b"late",), b"")
    broker.emit(b"a")
    broker.run_again()
    assert isinstance(broker.reply(stale), LeaseLost)
    assert broker.emit(b"b") == Emitted(2)
    assert broker.items() == [b"a", 2, b"b"]


def test_a_checkpoint_lasts_until_the_next_value(broker):
    broker.emit(b"a")
    broker.emit(offset=1, checkpoint=b"here")
    broker.emit(b"a")  # a delayed copy
    broker.run_again()
    assert broker.emit().checkpoint == b"here"
    assert broker.emit(b"b") == Emitted(1)
    broker.run_again()
    broker.emit(checkpoint=b"there")
    assert broker.items() == [b"a", b"b", 3]


def test_an_attempt_can_refuse_a_checkpoint(broker):
    broker.emit(b"a", checkpoint=b"here")
    broker.run_again()
    for offset, value in enumerate((b"b", b"c")):
        broker.reply(AppendValues(task_id(1), broker.token(1), offset, (value,), b"", drops_checkpoint=True))
    assert broker.items() == [b"a", 2, b"b", b"c"]


def test_starting_over_keeps_the_values_and_drops_the_checkpoint(broker):
    broker.emit(b"a", checkpoint=b"here")
    broker.run_again(restart=True)
    broker.emit(b"b")
    assert broker.items() == [b"a", 2, b"b"]


@pytest.mark.parametrize("limit", ["STREAM_VALUES_MAX", "STREAM_BYTES_MAX"])
def test_the_limits_cover_all_attempts(broker, monkeypatch, limit):
    monkeypatch.setattr(streams, limit, 3)
    broker.emit(b"a", b"b")
    broker.run_again()
    assert isinstance(broker.emit(b"c", b"d"), PayloadTooLarge)
    assert broker.items() == [b"a", b"b"]


def test_a_step_keeps_its_note(broker):
    broker.reply(RecordStep(broker.ref(1, "step"), b"value", emitted=b"note"))
    assert broker.machine.state.workflows.stored.step(broker.owner(1).seq, 0).emitted == b"note"


def test_a_long_stream_is_deleted_in_slices(broker, monkeypatch):
    monkeypatch.setattr(members, "SLICE_MEMBERS_MAX", 2)
    broker.save(1, "step")
    for offset in range(7):
        broker.emit(b"a", offset=offset)
    broker.finish(1)
    broker.apply(DeleteTasks((task_id(1),), 0))
    broker.drain_agenda()
    assert broker.is_empty()


def test_the_stream_of_a_member_is_deleted_with_its_workflow(broker):
    broker.send(chain(2, call(3)))
    broker.emit(b"a", number=3)
    for number in (1, 3):
        broker.finish(number)
    broker.apply(DeleteTasks((task_id(1), task_id(2)), 0))
    broker.drain_agenda()
    assert broker.is_empty()


def test_a_marker_inside_an_attempt_is_stored_once_and_counts_in_the_offsets(broker):
    broker.emit(b"a")
    for _ in range(2):
        broker.emit(offset=1, is_restart=True)
    broker.emit(b"b", offset=2)
    assert broker.items() == [b"a", 1, b"b"]


def test_a_marker_must_follow_values_has_none_and_counts_towards_the_limit(broker, monkeypatch):
    monkeypatch.setattr(streams, "STREAM_VALUES_MAX", 1)
    assert isinstance(broker.emit(is_restart=True), BadRequest)
    broker.emit(b"a")
    assert isinstance(broker.emit(b"b", offset=1, is_restart=True), BadRequest)
    assert "can emit 1 values" in broker.emit(offset=1, is_restart=True).text


def test_an_attempt_can_take_back_the_earlier_values_without_emitting_any(broker):
    broker.emit(b"a", checkpoint=b"c")
    broker.run_again()
    broker.emit(drops_checkpoint=True)
    assert broker.items() == [b"a", 2]


def test_values_pass_up_through_the_callers_that_wait(broker):
    broker.follow(1, 2)
    broker.suspend(1)
    broker.follow(2, 3)
    broker.emit(b"a", number=3)
    assert broker.items() == []

    broker.suspend(2)
    outcome = broker.apply(AppendValues(task_id(3), broker.token(3), 1, (b"b",), b""))

    assert outcome.effects == [StreamExtended(task_id(2)), StreamExtended(task_id(1))]
    assert (broker.items(), broker.state(1)) == ([b"a", b"b"], BLOCKED)
    broker.finish(3)
    assert broker.emit(number=2) == Emitted(0, b"c", ((task_id(3), 2),))


def test_a_task_cannot_follow_one_that_it_did_not_call(broker):
    broker.submit(spec(5))
    broker.call_and_wait(5, call(6))
    broker.submit(spec(7))
    broker.send(chain(9, call(2)), broker.ref(1, "child"))
    others = (6, 7, 2)
    for number in others:
        broker.emit(b"secret", number=number)
    broker.emit(follows=tuple((task_id(number), 0) for number in (*others, 1, 9, 99)))

    broker.suspend(1)
    for number in others:
        broker.emit(b"secret", offset=1, number=number)

    assert (broker.items(), broker.state(1)) == ([], BLOCKED)


def test_a_caller_is_woken_when_its_child_restarts(broker):
    broker.follow(1, 2)
    broker.suspend(1)
    broker.emit(b"a", number=2)

    broker.emit(offset=1, number=2, is_restart=True)

    assert (broker.items(), broker.state(1)) == ([b"a"], IN_PROGRESS)


def test_a_caller_is_woken_when_its_stream_is_full(broker, monkeypatch):
    monkeypatch.setattr(streams, "STREAM_BYTES_MAX", 1)
    broker.emit(b"a")
    broker.follow(1, 2)
    broker.suspend(1)

    broker.emit(b"b", number=2)

    assert (broker.items(), broker.state(1)) == ([b"a"], IN_PROGRESS)


def test_an_entry_forwards_a_bounded_amount_and_wakes_the_other_callers(broker, monkeypatch):
    monkeypatch.setattr(streams, "FORWARD_BYTES_MAX", 1)
    broker.submit(spec(3))
    for caller in (1, 3):
        broker.follow(caller, caller + 1)
        broker.suspend(caller)

    broker.apply(*[AppendValues(task_id(child), broker.token(child), 0, (b"a",), b"") for child in (2, 4)])
    broker.emit(b"b", offset=1, number=2)

    assert (broker.items(), broker.state(1), broker.state(3)) == ([b"a", b"b"], BLOCKED, IN_PROGRESS)


def test_a_task_that_starts_over_follows_nothing(broker):
    broker.follow(1, 2)
    broker.cancel(2, force=True)
    broker.free_revoked_slots()
    broker.run_again(restart=True)
    assert broker.emit() == Emitted(0)


@pytest.mark.parametrize(
    ("bound", "limit", "page"),
    [("PAGE_BYTES_MAX", 2, b"bc"), ("PAGE_SEGMENTS_MAX", 2, b"bcd"), ("EMIT_VALUES_MAX", 99, b"bcde")],
)
def test_a_page_ends_at_a_limit_or_before_a_marker(broker, monkeypatch, bound, limit, page):
    for offset, values in (0, (b"a", b"b")), (2, (b"c", b"d")), (4, (b"e",)):
        broker.emit(*values, offset=offset)
    broker.emit(offset=5, is_restart=True)
    monkeypatch.setattr(rows, bound, limit)
    stored, seq = broker.machine.state.workflows.stored, broker.owner(1).seq

    assert b"".join(stored.items(seq, stored.stream(seq), 1).values) == page
