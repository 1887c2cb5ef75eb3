"""The size of the prefetch for typical workloads."""

import pytest

from tq.worker.link.prefetch import prefetch_for


@pytest.mark.parametrize(
    ("tasks_per_s", "run_ms", "latency_s", "expected"),
    [
        pytest.param(10_000, 0, 0.002, 60, id="three round trips of quick tasks"),
        pytest.param(400, 10, 0.010, 12, id="short tasks behind a slow disk"),
        pytest.param(1_000, 1, 0.200, 245, id="a distant broker adds only 45 ms of buffered work"),
        pytest.param(50, 1, 0.001, 0, id="light load"),
        pytest.param(5_000, 1_000, 0.010, 0, id="long tasks, however many slots"),
    ],
)
def test_prefetch_covers_the_commit_latency(tasks_per_s, run_ms, latency_s, expected):
    assert prefetch_for(tasks_per_s, run_ms, latency_s) == expected
