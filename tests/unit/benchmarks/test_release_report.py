"""A comparison with a release is not misled by drift in the machine's speed."""

from benchmarks.harness import in_turns
from benchmarks.release.report import format_rows


def test_every_other_round_is_reversed():
    assert "".join(in_turns("abc", 3)) == "abccbaabc"


def test_a_ratio_divides_samples_of_the_same_turn_and_one_outlier_leaves_the_range_alone():
    old = [[10], [20], [30], [40], [50], [60]]
    new = [[5], [10], [300], [24], [30], [36]]

    assert format_rows(["time"], old, new, samples_per_round=3) == [
        "| time | 35 | 27 | 0.60 | 0.50 to 0.60 |"
    ]
