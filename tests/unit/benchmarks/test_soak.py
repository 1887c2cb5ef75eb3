"""The soak's rule for growth, and its schedule."""

from collections import Counter

import pytest

from benchmarks.soak.growth import DESCRIPTORS, DISK, LATENCY, MEMORY, THREADS, Sample, judge
from benchmarks.soak.schedule import ROUND_S_MAX, Action, events_of, round_s_of

RUN_S = 400


def series(value_at, measure=MEMORY, process="broker", times=range(RUN_S)):
    return [Sample(process, measure, at_s, value_at(at_s)) for at_s in times]


def problems(samples):
    return [verdict.problem for verdict in judge(samples, RUN_S) if verdict.problem]


def by_quarter(*levels):
    return lambda at_s: levels[at_s // 100]


def test_steady_growth_fails_and_names_its_process():
    samples = series(lambda at_s: 100 + at_s) + series(lambda _: 100, process="worker")
    assert problems(samples) == ["broker: memory (MB) grew from 249.5 to 449.5"]


def test_each_quarter_has_its_level():
    (verdict,) = judge(series(by_quarter(1, 2, 3, 4)), RUN_S)
    assert verdict.levels == (1, 2, 3, 4)


@pytest.mark.parametrize(
    "value_at",
    [
        pytest.param(by_quarter(50, 200, 200, 200), id="warm-up"),
        pytest.param(by_quarter(200, 200, 400, 200), id="memory that is returned"),
        pytest.param(by_quarter(200, 200, 150, 100), id="a fall"),
        pytest.param(lambda at_s: 900 if 320 <= at_s < 350 else 200, id="a burst in the last quarter"),
    ],
)
def test_what_does_not_keep_growing_passes(value_at):
    assert problems(series(value_at)) == []


@pytest.mark.parametrize("measure", [DISK, DESCRIPTORS])
def test_a_cycle_of_compactions_is_no_growth_and_hides_none(measure):
    def cycle(at_s):
        return 100 + (at_s + 150) % 270

    assert problems(series(cycle, MEMORY))
    assert not problems(series(cycle, measure))
    assert problems(series(lambda at_s: cycle(at_s) + at_s, measure))


def test_a_burst_in_the_second_quarter_hides_no_growth():
    assert problems(series(lambda at_s: 900 if 120 <= at_s < 150 else 100 + at_s / 4))


@pytest.mark.parametrize(
    ("measure", "second", "highest"),
    [
        (MEMORY, 200, 220),
        (MEMORY, 20, 22),
        (DESCRIPTORS, 10, 14),
        (DESCRIPTORS, 100, 110),
        (THREADS, 4, 6),
        (DISK, 0, 1),
        (DISK, 1_000, 1_300),
        (LATENCY, 100, 130),
    ],
)
def test_each_measure_may_grow_by_its_tolerance_and_no_more(measure, second, highest):
    assert not problems(series(by_quarter(0, second, second, highest), measure))
    assert problems(series(by_quarter(0, second, second, highest + 0.1), measure))


@pytest.mark.parametrize("times", [range(303), range(197, RUN_S), range(RUN_S, 2 * RUN_S)])
def test_a_process_that_was_not_running_fails(times):
    assert problems(series(lambda _: 100, times=times)) == ["broker: memory (MB) has too few samples"]


@pytest.mark.parametrize("minutes", [8, 10, 21, 60, 24 * 60])
def test_every_quarter_has_the_same_events(minutes):
    run_s = minutes * 60
    quarters = [Counter() for _ in range(4)]
    for at_s, action in events_of(run_s):
        quarters[int(4 * at_s / run_s)][action] += 1
    assert set(quarters[0]) == set(Action)
    assert all(quarter == quarters[0] for quarter in quarters)
    assert round_s_of(run_s) <= ROUND_S_MAX
