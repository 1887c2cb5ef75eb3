import gc

import pytest

from tq.worker.garbage import DEFAULT_THRESHOLD, CollectionThreshold


@pytest.fixture(autouse=True)
def restored_threshold():
    before = gc.get_threshold()
    gc.set_threshold(DEFAULT_THRESHOLD)
    yield
    gc.set_threshold(*before)


def thresholds(threshold, *counts):
    for runs in counts:
        threshold.fit_to(runs)
        yield gc.get_threshold()[0]


def test_the_threshold_follows_the_durable_runs_up_to_a_limit():
    assert list(thresholds(CollectionThreshold(), 0, 10, 10_000, 0)) == [2_000, 4_000, 52_000, 2_000]


@pytest.mark.parametrize("own", [0, 700, 100_000])
def test_the_applications_own_threshold_stays(own):
    threshold = CollectionThreshold()
    threshold.fit_to(10)
    gc.set_threshold(own)

    assert list(thresholds(threshold, 100, 0)) == [own, own]
