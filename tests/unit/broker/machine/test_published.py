"""Published values in the state machine."""

from zlib import crc32

import pytest

from tests.unit.broker.machine.scenario import spec, task_id
from tests.unit.broker.machine.workflows import Workflows
from tq.broker.engine.workflows.published import read_published
from tq.broker.machine.commands import CancelTask, DeleteTasks, RetryTask, SetPublished, SubmitTasks
from tq.errors import LeaseLost
from tq.messages import NewValue, PublishedEntry, ReadPublished, ValuesStored
from tq.model.limits import PUBLISHED_BYTES_MAX, PUBLISHED_NAMES_MAX
from tq.model.task import Cause


def entry(name, value):
    return PublishedEntry(name, crc32(value).to_bytes(4))


class Publishing(Workflows):
    def command(self, number, **values):
        new = tuple(NewValue(entry(name, value), value) for name, value in values.items())
        return SetPublished(task_id(1), self.token(1), number, new)

    def publish(self, number, **values):
        return self.reply(self.command(number, **values))

    def values(self):
        self.drain_agenda()
        return dict(read_published(self.machine.state, ReadPublished(task_id(1))).values)


@pytest.fixture
def broker():
    broker = Publishing()
    broker.apply(SubmitTasks((spec(1),)))
    return broker


def test_a_late_or_repeated_request_changes_nothing(broker):
    broker.publish(2, a=b"2")
    assert broker.publish(1, a=b"1") == broker.publish(2, a=b"other") == ValuesStored()
    assert broker.values() == {"a": b"2"}


def test_the_next_lease_counts_from_one_and_fences_the_last(broker):
    broker.publish(5, a=b"1", b=b"1")
    stale = broker.command(6, a=b"stale")
    broker.fail(1)
    broker.apply(RetryTask(task_id(1), -1))
    broker.publish(1, a=b"2")
    assert isinstance(broker.reply(stale), LeaseLost)
    assert isinstance(broker.reply(stale._replace(precedes_save=True)), LeaseLost)
    assert broker.values() == {"a": b"2", "b": b"1"}


def test_a_cancelled_attempt_stores_only_the_values_of_a_step_that_it_saves(broker):
    command = broker.command(1, a=b"1")
    broker.apply(CancelTask(task_id(1), True))
    assert isinstance(broker.reply(command), LeaseLost)
    broker.reply(command._replace(precedes_save=True))
    assert broker.values() == {"a": b"1"}


def test_a_name_too_many_is_refused_and_the_others_still_change(broker):
    broker.publish(1, **{f"n{number}": b"1" for number in range(PUBLISHED_NAMES_MAX)})
    assert broker.publish(2, extra=b"2", n0=b"2") == ValuesStored(refused=1)
    assert len(broker.values()) == PUBLISHED_NAMES_MAX and broker.values()["n0"] == b"2"


def test_a_value_that_shrinks_makes_room_in_the_same_request(broker):
    assert broker.publish(1, a=bytes(PUBLISHED_BYTES_MAX)) == ValuesStored()
    assert broker.publish(2, b=b"1") == ValuesStored(refused=1)
    assert broker.publish(3, b=b"1", a=b"1") == ValuesStored()


def test_an_empty_value_changes_only_the_entry_of_an_equal_value(broker):
    moved = NewValue(entry("a", b"1")._replace(step="s", occurrence=1), b"")
    assert broker.reply(broker.command(1)._replace(values=(moved,))).refused == 1
    broker.publish(2, a=b"1")
    assert broker.reply(broker.command(3)._replace(values=(moved,))).refused == 0
    assert broker.publish(4, a=b"").refused == 1
    assert broker.machine.state.workflows.stored.published(broker.task(1).seq).entries == ((moved.entry, 1),)
    assert broker.values() == {"a": b"1"}


def test_values_stay_until_a_restart(broker):
    broker.publish(1, a=b"1")
    broker.continue_as_new(1)
    assert broker.values() == {"a": b"1"}
    broker.save(1, "s")
    broker.fail(1)
    broker.retry_from(1, "s")
    assert broker.values() == {"a": b"1"}
    broker.fail(1)
    broker.restart(1)
    assert broker.values() == {}


def test_values_are_deleted_with_their_task(broker):
    broker.publish(1, a=b"1", b=b"2")
    broker.finish(1)
    assert broker.values() == {"a": b"1", "b": b"2"}
    broker.apply(DeleteTasks((task_id(1),)))
    broker.drain_agenda()
    assert broker.is_empty()


def test_a_publish_is_not_progress(broker):
    broker.settle(1, cause=Cause.ERROR, delay_ms=0)
    broker.wait(1)
    broker.publish(1, a=b"1")
    assert broker.task(1).counters.errors == 1
    assert not broker.owner(1).has_begun
