"""The rule that holds a worker, over generated outcomes."""

import random

import pytest

from tq.broker.machine.outliers import rule
from tq.broker.machine.outliers.rule import BY_BROKER, CLEAN, FAILURES_MIN, Failure, Record


def step(records, name, now_ms, *, fails):
    """Apply one worker's outcome, and judge it and the held ones."""
    record = records[name]._replace(probe_id=b"task" * records[name].is_held)
    if not fails:
        records[name] = rule.after_success(record, now_ms)
        return
    records[name] = rule.after_failure(record, Failure(b"task", "refused", BY_BROKER, now_ms, now_ms))
    thresholds = {each: rule.threshold_set_by(one, has_outlasted=False) for each, one in records.items()}
    for each, one in records.items():
        if one.is_held or each == name:
            lowest = min(
                filter(None, (at for other, at in thresholds.items() if other != each)), default=None
            )
            records[each] = rule.judge(one, lowest, 0, now_ms)


@pytest.mark.parametrize("seed", range(20))
def test_the_rule_holds_the_broken_and_never_all(seed):
    rng, now_ms = random.Random(seed), 1
    records = dict.fromkeys(range(rng.randint(1, 5)), CLEAN)
    for _ in range(6):
        shares = [rng.choice((0, 0, 0.4, 1, 1)) for _ in records]
        for _ in range(80):
            for name in rng.sample(list(records), len(records)):
                now_ms += rng.randrange(500)
                was_held = records[name].is_held
                step(records, name, now_ms, fails=rng.random() < shares[name])
                record = records[name]
                assert not all(each.is_held for each in records.values())
                assert record.probe_ms <= now_ms + 60_000
                assert not record.is_held or record.failures >= FAILURES_MIN
                assert was_held or not record.is_held or shares[name]
        held = {name for name, each in records.items() if each.is_held}
        assert not any(shares[name] == 0 for name in held)
        if 0 in shares:
            assert held >= {name for name in records if shares[name] == 1}
        if set(shares) == {1}:
            assert not held


def test_the_error_is_that_of_most_failures():
    record = CLEAN
    for error in ("odd", "refused", "refused", "refused", "other"):
        record = rule.after_failure(record, Failure(b"task", error, BY_BROKER, 1, 2))

    assert record.error == "refused"


def test_one_success_does_not_end_a_hold():
    record = rule.after_success(Record(9, probe_ms=5_000), 1_000)

    assert (record.probe_ms, rule.after_success(record, 1_001).is_held) == (1_000, False)
