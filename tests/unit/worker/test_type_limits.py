"""How many slots one task type may hold."""

import pytest

from tq.model.limits import CAPACITY_MAX, NAMES_MAX
from tq.worker.concurrency.type_limits import REMEASURE_MS_MIN, ExecutorSlots, MemoryUse, Run, TypeLimits

MIB = 1024**2
SPARE_MIB = 1_000


class Worker:
    def __init__(self, *, has_several_types=True):
        self.last_run_ms, self.now_ms = {}, 0
        self.types = TypeLimits(self.last_run_ms, use(0), has_several_types=has_several_types)

    def review(self, memory=None, *, run_ms=0, after_ms=100, is_warm=False, **running):
        self.now_ms += after_ms
        runs = [Run(name, "thread", run_ms, is_warm) for name, count in running.items() for _ in range(count)]
        self.types.review(runs, memory or use(0), self.now_ms)

    def limits(self, slots=48, ceiling=48):
        return self.types.find({"thread": ExecutorSlots(slots, ceiling)}, slots, SPARE_MIB * MIB)


def use(own_mib, *, peak_mib=0, children_mib=0):
    return MemoryUse(own_mib * MIB, max(own_mib, peak_mib) * MIB, (SPARE_MIB - own_mib - children_mib) * MIB)


def test_a_type_has_four_slots_until_one_of_its_tasks_has_ended():
    worker = Worker()
    worker.review(mail=4)
    assert (worker.limits(), worker.limits(slots=4)) == ({"*": 4}, {})

    worker.last_run_ms["mail"] = 20
    assert worker.types.has_news
    worker.review(mail=4)
    assert worker.limits() == {"mail": CAPACITY_MAX, "*": 4} and not worker.types.has_news


@pytest.mark.parametrize(
    "measurements",
    [[use(0, peak_mib=100)], [use(100), use(100)], [use(0, children_mib=100), use(0)]],
    ids=["between two measurements", "kept by the allocator", "in a subprocess"],
)
def test_a_type_gets_no_more_slots_than_its_peak_fits(measurements):
    worker = Worker()
    for memory in [use(0), *measurements[:-1]]:
        worker.review(memory, resize=4)
    worker.last_run_ms["resize"] = 500
    worker.review(measurements[-1], resize=4)

    assert worker.limits()["resize"] == SPARE_MIB // 100


@pytest.mark.parametrize(
    ("later", "expected"),
    [(use(100), CAPACITY_MAX), (use(100, peak_mib=200), 10), (use(100, peak_mib=900), 5), (use(600), 8)],
    ids=["an import", "the same peak", "a higher peak", "kept by the allocator"],
)
def test_later_tasks_correct_the_estimate(later, expected):
    worker = Worker()
    worker.last_run_ms["plot"] = 500
    worker.review(use(100), plot=4)
    assert worker.limits()["plot"] == 10

    for _ in range(10):
        worker.review(later, plot=4, after_ms=REMEASURE_MS_MIN)
    assert worker.limits()["plot"] == expected


@pytest.mark.parametrize(
    ("slots", "running", "expected"),
    [
        (8, {"load": 8}, {"load": 8}),
        (48, {"load": 48}, {"load": 47}),
        (8, {"load": 7, "report": 1}, {"load": 7, "report": 4}),
        (8, {"load": 4, "report": 4}, {"load": 4, "report": 4}),
        (48, {"load": 8}, {"load": 47}),
    ],
)
def test_long_tasks_share_the_slots_and_leave_one_to_other_types(slots, running, expected):
    worker = Worker()
    worker.last_run_ms.update(dict.fromkeys(running, 20))
    worker.review(run_ms=1_000, **running)

    assert worker.limits(slots) == {**expected, "*": 4}


def test_a_type_that_was_long_cannot_take_every_slot_in_its_next_burst():
    worker = Worker()
    worker.review(load=1)
    worker.last_run_ms["load"] = 5_000
    worker.review()

    assert worker.limits(8, ceiling=8)["load"] == 7


@pytest.mark.parametrize(("has_several_types", "is_warm"), [(False, False), (True, True)])
def test_the_only_type_and_warm_runs_leave_no_room(has_several_types, is_warm):
    worker = Worker(has_several_types=has_several_types)
    if not is_warm:
        worker.last_run_ms["load"] = 5_000
    worker.review(run_ms=5_000, is_warm=is_warm, load=48)

    assert worker.limits()["load"] == CAPACITY_MAX and not worker.types.leaves_room("thread", 48)


def test_the_list_of_limits_is_bounded():
    worker = Worker()
    worker.last_run_ms.update({f"type{number}": 1 for number in range(NAMES_MAX + 1)})
    worker.review()

    assert len(worker.limits()) == NAMES_MAX and "*" not in worker.limits()
