"""The rows of emitted values: appending, fencing, limits and deletion."""

import pytest

from tests.unit.broker.machine.scenario import spec, task_id
from tests.unit.broker.machine.workflows import Workflows, call, chain
from tq.broker.machine.commands import AppendValues, DeleteTasks, RecordStep, RetryTask, SubmitTasks
from tq.broker.machine.workflows import members, streams
from tq.errors import BadRequest, LeaseLost, PayloadTooLarge
from tq.messages import Emitted


class Streams(Workflows):
    def __init__(self):
        super().__init__()
        self.apply(SubmitTasks((spec(1),)))

    def emit(self, *values, offset=0, checkpoint=b"", number=1):
        return self.reply(AppendValues(task_id(number), self.token(number), offset, values, checkpoint))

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
