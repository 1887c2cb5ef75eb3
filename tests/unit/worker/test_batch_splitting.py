"""Which items of a failing batch get the failure, and how many calls it takes, over generated cases."""

import random
from itertools import product

import pytest

from tq.messages import Delivery
from tq.worker.batches.splitting import BatchSplitter
from tq.worker.results import CRASH, DONE, ERROR, FATAL, SNOOZED, TIMEOUT, AttemptResult

CAUSES = [ERROR, TIMEOUT, FATAL, CRASH]


def item(number, failures=0, max_retries=0):
    return Delivery(number.to_bytes(16), number, "t", b"", failures + 1, 1, "q", 1, 0, max_retries)


def attempt(items, cause_of, split=True):
    """Return each item's cause, and the calls. `cause_of` is the handler, given the items' numbers."""
    splitter, causes, calls = BatchSplitter(list(items), split), {}, []
    while splitter:
        calls.append([each.token for each in splitter.take()])
        for each, result in splitter.record([None] * len(calls[-1]), AttemptResult(cause_of(calls[-1]))):
            assert each.token not in causes
            causes[each.token] = result.cause
    assert causes.keys() == {each.token for each in items}
    assert len(calls) <= 2 * len(items) + log(len(items))
    return causes, calls


def log(count):
    return (count - 1).bit_length()


def failing_on(bad, cause=ERROR):
    return lambda numbers: DONE if bad.isdisjoint(numbers) else cause


def test_on_the_last_attempt_exactly_the_bad_items_fail_wherever_they_are():
    for count in range(1, 11):
        for pattern in product([DONE, ERROR], repeat=count):
            bad = {number for number in range(count) if pattern[number] == ERROR}
            causes, _ = attempt([item(number) for number in range(count)], failing_on(bad))
            assert causes == dict(enumerate(pattern))


def test_only_an_item_that_fails_alone_is_dead_lettered_or_counts_a_crash():
    """The handler fails at random and in any way, and the items are in different attempts."""
    rng = random.Random(0)
    for _ in range(1_000):
        items = [item(number, rng.randrange(3), rng.randint(2, 3)) for number in range(rng.randint(1, 60))]
        choices = [*rng.sample(CAUSES, rng.randint(1, 4)), *[DONE] * rng.randrange(4), SNOOZED]
        causes, calls = attempt(items, lambda _, choices=choices: rng.choice(choices))
        for each in items:
            cause, is_last = causes[each.token], each.attempt > each.max_retries
            if cause in (FATAL, CRASH) or (cause in (ERROR, TIMEOUT) and is_last):
                assert [call for call in calls if each.token in call][-1] == [each.token]


@pytest.mark.parametrize("cause", [ERROR, TIMEOUT])
def test_only_bad_items_run_out_of_retries(cause):
    rng = random.Random(cause)
    for _ in range(300):
        count, max_retries = rng.randint(1, 100), rng.choice([0, 1, 2, 5])
        bad = set(rng.sample(range(count), rng.choice([1, min(3, count), rng.randint(0, count)])))
        left = list(range(count))
        for failures in range(max_retries + 1):
            if left:
                causes, _ = attempt(
                    [item(each, failures, max_retries) for each in left], failing_on(bad, cause)
                )
                left = [number for number in causes if causes[number] != DONE]
        assert set(left) == bad


@pytest.mark.parametrize("bad", [{0}, {57}, {99}, {0, 99}, {0, 1, 2, 3}, {48, 49, 50, 51}, {5, 40, 41, 80}])
def test_good_items_complete_in_their_second_attempt_however_many_are_left(bad):
    causes, calls = attempt([item(number, 1, 25) for number in range(100)], failing_on(bad))

    assert {number for number in causes if causes[number] != DONE} == bad
    assert len(calls) <= 3 * len(bad) * log(100)


@pytest.mark.parametrize("cause", [ERROR, TIMEOUT])
def test_an_outage_takes_a_bounded_number_of_calls(cause):
    for count in [*range(1, 40), 100, 1_000]:
        first, later, last = (
            attempt([item(number, failures, 2) for number in range(count)], lambda _: cause)[1]
            for failures in range(3)
        )
        assert len(first) == 1
        assert len(later) <= 3 + log(count)
        assert len(last) == count + log(count)


@pytest.mark.parametrize("split", [None, False])
def test_a_failed_call_is_not_repeated_unless_that_is_allowed(split):
    rng = random.Random(0)
    for _ in range(500):
        items = [item(number, 0, rng.choice([0, 0, 2])) for number in range(rng.randint(1, 30))]
        outcomes = []

        def handler(_, outcomes=outcomes):
            outcomes.append(rng.choice([*CAUSES, DONE]))
            return outcomes[-1]

        _, calls = attempt(items, handler, split)
        assert split is None or len(calls) == 1
        for each in items:
            *earlier, _ = (cause for call, cause in zip(calls, outcomes, strict=True) if each.token in call)
            assert each.max_retries or set(earlier) <= {CRASH}


def test_an_items_own_result_stands():
    splitter = BatchSplitter([item(0), item(1), item(2)], split=True)
    undecodable, _, _ = splitter.take()
    own = AttemptResult(FATAL, error="cannot be decoded")

    assert splitter.record([own, None, None], AttemptResult(ERROR)) == [(undecodable, own)]
    assert splitter.remove({(item(2).task_id, 2)}) == [item(2)]
    assert splitter.take() == [item(1)]
