"""Which items of a failing batch become dead letters, and how often its handler is called."""

import pytest

from tq import Fatal, Retry, RetryLater, current
from tq.model.task import Cause

FULL = {"wait": "1h"}
"""The batch starts only with all its items, so the calls do not depend on timing."""
SOON = Retry("fixed", base=0.01, jitter=0)


@pytest.fixture
def run(world, request):
    """Sends the items to a batch handler, and returns their handles and the calls once all have ended."""

    def run(handler, items, **options):
        calls = []

        @world.app.batch(name=request.node.name, size=len(items), **options)
        def recorded(rows):
            calls.append(list(rows))
            return handler(rows)

        handles = recorded.send_many([(each,) for each in items])
        world.until(lambda: all(each.info().has_ended for each in handles))
        return handles, calls

    return run


def dead(handles):
    return [position for position, each in enumerate(handles) if each.status() == "dead_letter"]


def total(rows):
    return [sum(rows)] * len(rows)


def strict(rows):
    if None in rows:
        raise Fatal("a row is empty")


@pytest.mark.parametrize(
    ("handler", "options"),
    [
        (total, {"max_retries": 0, "split": True, **FULL}),
        (total, {"max_retries": 2, "retry": SOON, "wait": 0.05}),
        (total, {"no_retry_on": TypeError, **FULL}),
        (strict, FULL),
    ],
    ids=["no retries", "retries", "no_retry_on", "Fatal"],
)
def test_only_the_bad_items_become_dead_letters(run, handler, options):
    bad = [0, 7, 8, 19]
    handles, _ = run(handler, [None if number in bad else number for number in range(20)], **options)

    assert dead(handles) == bad
    assert {len(handles[number].info().attempts) for number in bad} == {options.get("max_retries", 0) + 1}


def test_an_outage_on_the_last_attempt_calls_each_item_alone_once(run, world):
    def write(rows):
        raise OSError("the database is down")

    handles, calls = run(write, range(8), max_retries=0, split=True, **FULL)

    assert [len(call) for call in calls] == [8, 4, 2, *[1] * 8]
    assert dead(handles) == list(range(8))


@pytest.mark.parametrize("handler", [total, strict], ids=["error", "Fatal"])
@pytest.mark.parametrize("options", [{"max_retries": 0}, {"max_retries": 0, "split": False}])
def test_a_batch_that_allows_no_retry_is_called_once(run, handler, options):
    handles, calls = run(handler, [1, 2, None, 4], **options, **FULL)

    assert (len(calls), dead(handles)) == (1, [0, 1, 2, 3])
    assert {"split=True" in each.info().error for each in handles} == {"split" not in options}


def test_a_handler_can_refuse_every_split(run):
    handles, calls = run(strict, [1, 2, None, 4], split=False, **FULL)

    assert (len(calls), dead(handles)) == (1, [0, 1, 2, 3])


def test_a_batch_that_fails_once_is_retried_whole(run):
    def write(rows):
        if current().attempt == 1:
            raise OSError("try again")

    handles, calls = run(write, range(8), retry=SOON, **FULL)

    assert [sorted(call) for call in calls] == [list(range(8))] * 2
    assert {tuple(one.cause for one in each.info().attempts) for each in handles} == {
        (Cause.ERROR, Cause.DONE)
    }


def retry_later(rows):
    raise RetryLater(after=1)


@pytest.mark.parametrize(
    "handler",
    [retry_later, lambda rows: [OSError()] * len(rows), lambda rows: [None]],
    ids=["RetryLater", "an exception for each item", "too few results"],
)
def test_a_result_for_every_item_is_not_split(run, handler):
    handles, calls = run(handler, range(4), max_retries=0, **FULL)

    assert (len(calls), dead(handles)) == (1, [0, 1, 2, 3])
