"""The facts that bound a type's slots: its memory, its open files and its databases."""

import pytest

from tq.worker.concurrency.budgets import Budgets, TaskFiles, TaskType, find_share
from tq.worker.concurrency.controller import SlotController
from tq.worker.concurrency.task_memory import REMEASURE_MS_MIN, MemoryUse, TaskMemory
from tq.worker.executors.databases import UNPOOLED, Database
from tq.worker.type_pool import TypePool

MIB = 1024**2
POOL = Database("SQLAlchemy", 15, pool_id=1)


def use(own_mib, *, peak_mib=0, children_mib=0):
    return MemoryUse(own_mib * MIB, max(own_mib, peak_mib) * MIB, (1_000 - own_mib - children_mib) * MIB)


def task_type(*databases, peak_mib=0, files=0):
    each = TaskType(TypePool("t", "thread"), SlotController(4, 48), databases=frozenset(databases))
    each.pool.limit = 4 if peak_mib is None else 48
    each.memory.peak_bytes = peak_mib and peak_mib * MIB
    each.files.count = files
    return each


def fill(*types, limits_unpooled=True):
    """Start as many tasks of each type as fit, one type after another, and return their numbers."""
    budgets = Budgets(limits_unpooled=limits_unpooled)
    budgets.memory.size, budgets.files.size = 700 * MIB, 200
    budgets.assign(types)
    for each in types:
        while each.pool.has_room():
            each.pool.running.add(object())
    return [len(each.pool.running) for each in types]


def test_new_types_share_four_slots_plus_one_each():
    assert fill(*(task_type(peak_mib=None) for _ in range(3)), task_type()) == [4, 1, 1, 48]


def test_types_share_the_memory_and_the_files():
    assert fill(task_type(peak_mib=60), task_type(peak_mib=60), task_type()) == [11, 1, 48]
    assert fill(task_type(files=10), task_type(files=10)) == [20, 1]


def test_an_estimate_leaves_room_for_four():
    assert fill(task_type(peak_mib=600)) == [4]


def test_a_database_bounds_only_the_types_that_use_it():
    types = [task_type(UNPOOLED), task_type(UNPOOLED), task_type(POOL, UNPOOLED), task_type()]
    assert fill(*types) == [8, 0, 15, 48]
    assert [find_share(each.pool) for each in types] == [8, 4, 15, 48]
    assert types[1].pool.has_room(leaving=types[0].pool)
    assert not types[1].pool.has_room(leaving=types[3].pool)


@pytest.mark.parametrize(("database", "running"), [(UNPOOLED, [8, 0, 1, 0]), (POOL, [15, 0, 0, 0])])
def test_long_tasks_leave_one_short_task_a_connection_unless_a_pool_has_none(database, running):
    types = [task_type(database) for _ in running]
    types[0].pool.is_long = types[1].pool.is_long = True
    fill(types[0])
    assert fill(*types) == running


def test_a_cap_replaces_the_default_for_unpooled_connections_but_not_a_pools_size():
    assert fill(task_type(UNPOOLED), task_type(POOL), limits_unpooled=False) == [48, 15]


def test_files_are_divided_among_the_most_tasks_that_ran():
    files = TaskFiles()
    for now, running in (60, 4), (180, 16), (180, 1):
        files.add(20, now, running)
    assert files.count == 10


@pytest.mark.parametrize(
    "measurements",
    [[use(0, peak_mib=100)], [use(100), use(100)], [use(0, children_mib=100), use(0)]],
    ids=["between two measurements", "kept by the allocator", "in a subprocess"],
)
def test_each_of_the_first_tasks_is_charged_with_their_peak(measurements):
    memory = TaskMemory()
    for each in [use(0), *measurements[:-1]]:
        memory.add(use(0), each, 0, 4, None)
    assert memory.peak_bytes is None
    memory.add(use(0), measurements[-1], 0, 4, 500)
    assert memory.peak_bytes == 100 * MIB


@pytest.mark.parametrize(
    ("later", "expected_mib"),
    [(use(100), 0), (use(100, peak_mib=200), 100), (use(100, peak_mib=900), 200), (use(600), 100)],
    ids=["an import", "the same peak", "a higher peak", "kept by the allocator"],
)
def test_later_tasks_correct_the_estimate(later, expected_mib):
    memory = TaskMemory()
    memory.add(use(0), use(100), 0, 4, 500)
    for number in range(1, 20):
        memory.add(later, later, number * REMEASURE_MS_MIN, 4, 500)
    assert memory.peak_bytes == expected_mib * MIB
