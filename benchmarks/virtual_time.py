"""The real time that `tq_app.run_for("365d")` takes, with a daily schedule and with a task that sleeps daily.

Each round runs this module's tests under pytest, which provides the fixture.
"""

import sys
import time
from collections import defaultdict
from collections.abc import Callable

import pytest

import tq
from benchmarks.harness import HEADER, Row, Target, median
from tq.testing.app_under_test import AppUnderTest

DAYS = 365
ROUNDS = 3
SECONDS_MAX = 5

Record = Callable[[str, float], None]


def _time_a_year(tq_app: AppUnderTest) -> float:
    began_s = time.perf_counter()
    ran = tq_app.run_for(f"{DAYS}d")
    assert len(ran) >= DAYS, len(ran)
    return time.perf_counter() - began_s


def test_schedule(tq_app: AppUnderTest, record_property: Record) -> None:
    app = tq.App()

    @app.cron("0 3 * * *")
    def report() -> None: ...

    tq_app.serve(app)
    record_property("a year of a daily schedule", _time_a_year(tq_app))


@pytest.mark.parametrize("has_step", [False, True])
def test_sleep(tq_app: AppUnderTest, record_property: Record, has_step: bool) -> None:
    """Each run replays the days before it."""
    app = tq.App()

    @app.task
    def subscription() -> None:
        ctx = tq.current()
        for day in range(DAYS):
            if has_step:
                ctx.step(f"bill {day}", abs, day)
            ctx.sleep(f"day {day}", "1d")

    subscription.send()
    record_property(f"a year of a daily {'step and ' * has_step}sleep", _time_a_year(tq_app))


class Samples:
    """A pytest plugin that collects the recorded times by their titles."""

    def __init__(self) -> None:
        self.seconds: defaultdict[str, list[float]] = defaultdict(list)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        for title, seconds in report.user_properties if report.when == "call" else ():
            assert isinstance(seconds, float)
            self.seconds[title].append(seconds)


def main() -> int:
    samples = Samples()
    for _ in range(ROUNDS):
        if failure := pytest.main(["-qq", "--assert=plain", __file__], plugins=[samples]):
            return failure
    rows = [
        Row(
            Target(title, "s", SECONDS_MAX, SECONDS_MAX, more_is_better=False),
            median(found),
            f"median of {ROUNDS}",
        )
        for title, found in samples.seconds.items()
    ]
    print("\n".join([HEADER, *(row.markdown() for row in rows)]))
    return int(any(row.verdict == "MISS" for row in rows))


if __name__ == "__main__":
    sys.exit(main())
