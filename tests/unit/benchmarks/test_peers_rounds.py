"""The order of the comparisons' trials, and the backlog of a drain."""

from benchmarks.peers.drain import BACKLOG_MAX, Drain
from benchmarks.peers.rounds import alternate
from benchmarks.peers.systems import CELERY


def test_every_second_round_runs_backwards():
    assert "".join(trial for _, trial in alternate("abc", 3)) == "abccbaabc"


def test_a_known_rate_shortens_the_backlog_and_leaves_headroom():
    assert Drain(2).backlog_max(CELERY, "io") == BACKLOG_MAX
    assert Drain(2, best_rate=100).backlog_max(CELERY, "io") == CELERY.spare_tasks + 300
