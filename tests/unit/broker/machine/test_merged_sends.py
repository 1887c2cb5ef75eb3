"""A send that a unique key merges into a task is not lost with that task."""

import pytest

from tests.unit.broker.machine.harness import START_MS
from tests.unit.broker.machine.scenario import spec, task_id
from tests.unit.broker.machine.workflows import Workflows
from tq.broker.machine.commands import DeclareOptions, UpdatePrefetch
from tq.broker.machine.flow.debounce import as_sent
from tq.errors import BadRequest
from tq.messages.declared import DeclaredOptions
from tq.messages.workflows import SIGNAL
from tq.model.metadata import ALIASES
from tq.model.task import EXPIRED, IN_PROGRESS, PENDING, Cause, FlowSpec

HOUR_MS = 3_600_000


def sync(number, expires_ms=0, **fields):
    return spec(number, unique_key="7", expires_at_ms=expires_ms and START_MS + expires_ms, **fields)


def is_merged(it, number):
    return bool(it.submit(sync(number)).existing)


@pytest.mark.parametrize(
    ("version", "first", "second", "expiry"),
    [
        (8, sync(1, 2), sync(2), 0),
        (8, sync(1, 2), sync(2, 5), 5),
        (8, sync(1, 5), sync(2, 2), 5),
        (8, sync(1), sync(2, 2), 0),
        (8, sync(1, 2), sync(1, 5), 2),
        (7, sync(1, 2), sync(2), 2),
    ],
)
def test_a_task_expires_only_when_all_its_sends_have(version, first, second, expiry):
    it = Workflows(0, version)
    it.submit(first)
    it.submit(second)

    it.wait((expiry or HOUR_MS) - 1)
    assert it.node.restart().machine.state.live_tasks[task_id(1)].state == PENDING
    it.wait(1)
    assert it.state(1) == (EXPIRED if expiry else PENDING)


def test_a_prefetched_task_that_is_returned_has_the_later_expiry():
    it = Workflows(1)
    it.apply(UpdatePrefetch(b"w1", 1))
    it.submit(spec(9), sync(1, 2))
    it.submit(sync(2, 5))
    it.apply(UpdatePrefetch(b"w1", 0, returned=((task_id(1), it.token(1)),)))

    it.wait(4)
    assert it.state(1) == PENDING
    it.wait(1)
    assert it.state(1) == EXPIRED


@pytest.mark.parametrize("version", [7, 8])
@pytest.mark.parametrize("drop", [lambda it: it.cancel(1), lambda it: it.wait(2)], ids=["cancel", "expiry"])
def test_a_task_that_is_dropped_before_it_starts_frees_its_key(version, drop):
    it = Workflows(0, version)
    it.submit(sync(1, 2, unique_ttl_ms=HOUR_MS))
    it.signal(1, "early")
    drop(it)

    assert is_merged(it, 2) == (version < 8)


def cancel_in_a_wait(it):
    it.wait_for(1, SIGNAL, "go")
    it.suspend(1)
    it.cancel(1)


def cancel_in_the_next_round(it):
    it.open(capacity=0, holds=((task_id(1), it.token(1)),))
    it.continue_as_new(1)
    it.cancel(1)


@pytest.mark.parametrize(
    "end",
    [
        lambda it: it.finish(1),
        lambda it: it.fail(1),
        lambda it: it.cancel(1, force=True),
        cancel_in_a_wait,
        cancel_in_the_next_round,
    ],
)
def test_a_task_that_has_run_holds_its_key_for_the_ttl(end):
    it = Workflows()
    it.submit(sync(1, unique_ttl_ms=HOUR_MS))
    end(it)

    assert is_merged(it, 2)
    it.wait(HOUR_MS)
    assert not is_merged(it, 3)


def test_a_dropped_task_that_is_retried_has_its_ttl_again():
    it = Workflows(0)
    it.submit(sync(1, unique_ttl_ms=HOUR_MS))
    it.cancel(1)
    it.submit(sync(2, unique_ttl_ms=HOUR_MS))
    it.cancel(2)

    assert it.retry(1).replies[0].state == PENDING, "task 2 does not keep it out"
    it.cancel(1)
    it.submit(sync(3, unique_ttl_ms=HOUR_MS))
    it.cancel(3)
    it.retry(3)
    it.open()
    it.finish(3)
    assert is_merged(it, 4)


def test_before_version_9_the_reply_names_the_type_of_a_holder_if_it_differs():
    it = Workflows(version=8)
    it.submit(sync(1, unique_ttl_ms=HOUR_MS))
    sends = sync(2), sync(3, task_type="mail")

    assert [each.other_type for each in it.submit(*sends).existing] == ["", "send"]
    it.finish(1)
    assert [each.other_type for each in it.submit(*sends).existing] == ["", "send"]


def test_a_batch_is_refused_while_another_type_holds_one_of_its_keys():
    it = Workflows()
    sends = spec(2), sync(3, task_type="mail")
    assert "the send task in the same batch holds" in it.submit(sync(1), *sends).text
    it.submit(sync(1, unique_ttl_ms=HOUR_MS))

    assert "mail was not sent: the send task 0000" in it.submit(*sends).text
    it.finish(1)
    assert "mail was not sent: the send task 0000" in it.submit(*sends).text
    assert not it.machine.state.live_tasks
    it.wait(HOUR_MS)
    assert not it.submit(*sends).existing
    assert it.submit(sync(1)).existing[0].task_id == task_id(1), "a resend learns that it was accepted"


@pytest.mark.parametrize(
    ("metadata", "templates", "is_same"),
    [
        ({ALIASES: "older\nsend"}, {}, True),
        ({ALIASES: "sender"}, {}, False),
        ({}, {"send": "mail({x})", "mail": "mail({x})"}, True),
        ({}, {"send": "send({x})", "mail": "mail({x})"}, False),
        ({}, {"send": "", "mail": ""}, False),
    ],
)
def test_an_alias_is_not_another_type(metadata, templates, is_same):
    it = Workflows()
    it.apply(
        DeclareOptions(tuple(DeclaredOptions(name, "q", unique=text) for name, text in templates.items()))
    )
    it.submit(sync(1))

    assert isinstance(it.submit(sync(2, task_type="mail", metadata=metadata)), BadRequest) != is_same


@pytest.mark.parametrize("own", [FlowSpec(), FlowSpec(5), FlowSpec(1, "doc", is_ordered=True)])
def test_a_debounced_task_runs_after_the_retry_of_an_older_one(own):
    it = Workflows()
    flow = own._replace(debounce_ms=100, debounce_key="doc")
    it.submit(spec(1, flow=flow))
    assert as_sent(it.task(1).extras.flow) == flow
    it.wait(100)
    it.submit(spec(2, flow=flow))
    it.wait(100)
    assert it.state(2) == PENDING
    it.settle(1, cause=Cause.ERROR, delay_ms=5_000)
    it.node = it.node.restart()

    assert it.state(2) == PENDING
    it.wait(5_000)
    it.settle(1)
    assert it.state(2) == IN_PROGRESS


@pytest.mark.parametrize(("version", "key"), [(8, "doc"), (9, "other")])
def test_other_debounced_tasks_run_side_by_side(version, key):
    it = Workflows(version=version)
    for number, each in enumerate(("doc", key), 1):
        it.submit(spec(number, flow=FlowSpec(debounce_ms=100, debounce_key=each)))
        it.wait(100)

    assert it.state(1) == it.state(2) == IN_PROGRESS
