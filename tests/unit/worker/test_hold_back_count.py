"""How many results may be held back, and the room that the prefetch limit makes for them."""

from types import SimpleNamespace

import pytest

from tq.worker.link.prefetch import (
    HOLD_BACK_COUNT_MAX,
    HOLD_BACK_PAUSE_S,
    PrefetchController,
    hold_back_count_for,
    prefetch_for,
)

TASKS_PER_S, RUN_MS, LATENCY_S = 512, 2, 0.002
WITHOUT_HOLDING_BACK = prefetch_for(TASKS_PER_S, RUN_MS, LATENCY_S)


@pytest.mark.parametrize(
    ("tasks_per_s", "run_ms", "latency_s", "expected"),
    [
        pytest.param(500, 2, 0.002, 12, id="25 ms of work"),
        pytest.param(20_000, 0, 0.002, HOLD_BACK_COUNT_MAX, id="quick tasks"),
        pytest.param(500, 2, 0.020, 2, id="a slow disk leaves little room in the buffer"),
        pytest.param(500, 2, 0.200, 0, id="a distant broker leaves none"),
        pytest.param(20, 50, 0.002, 0, id="no second result would come in time"),
        pytest.param(5_000, 1_000, 0.002, 0, id="long tasks"),
    ],
)
def test_holding_back_fits_in_the_buffer(tasks_per_s, run_ms, latency_s, expected):
    assert hold_back_count_for(tasks_per_s, run_ms, latency_s) == expected


class Backlog:
    """A controller under steady load. It is also its loop, in virtual time, and its connection."""

    def __init__(self, limit_max=1_000):
        self.now_s = 0.0
        self.controller = PrefetchController(self, limit_max)
        self.controller.connect(self)

    def time(self):
        return self.now_s

    def call_later(self, delay_s, callback):
        return SimpleNamespace(cancel=lambda: None)

    def request(self, request):
        return SimpleNamespace(add_done_callback=lambda callback: None)

    def run(self, seconds, may_hold_back=True):
        """Return the limit and the count afterwards."""
        for _ in range(int(seconds * TASKS_PER_S / 4)):
            self.now_s += 4 / TASKS_PER_S
            self.controller.record_delivery(may_hold_back)
            self.controller.record_backlog()
            for _ in range(4):
                self.controller.record_task(RUN_MS)
            self.controller.record_commit(LATENCY_S)
        return self.controller.limit, self.controller.hold_back_count


def test_the_limit_grows_by_the_results_held_back():
    assert Backlog().run(1) == (WITHOUT_HOLDING_BACK + 12, 12)
    assert Backlog().run(1, may_hold_back=False) == (WITHOUT_HOLDING_BACK, 0)


@pytest.mark.parametrize(("limit_max", "count"), [(0, 0), (2, 0), (WITHOUT_HOLDING_BACK + 4, 4)])
def test_holding_back_gets_only_what_the_upper_bound_leaves(limit_max, count):
    assert Backlog(limit_max).run(1) == (limit_max, count)


def test_an_urgent_task_pauses_holding_back():
    backlog = Backlog()
    backlog.run(1)

    backlog.controller.record_delivery(may_hold_back=False)

    assert backlog.controller.hold_back_count == 0
    assert backlog.run(0.9 * HOLD_BACK_PAUSE_S) == (WITHOUT_HOLDING_BACK, 0)
    assert backlog.run(HOLD_BACK_PAUSE_S) == (WITHOUT_HOLDING_BACK + 12, 12)
