"""Shows that objects are freed without the garbage collector, and says what keeps those that are not."""

import gc
from collections import deque
from contextlib import contextmanager

from tests.support.waiting import DEADLINE_S, async_wait_until

OBJECTS_MAX = 20_000


@contextmanager
def collector_disabled():
    gc.disable()
    try:
        yield
        assert not gc.isenabled(), "something has enabled the collector"
    finally:
        gc.enable()


async def until_freed(references):
    """Wait until every one of the weak references is dead."""
    await async_wait_until(
        lambda: all(each() is None for each in references), DEADLINE_S, what=lambda: _describe(references)
    )


def _describe(references):
    kept = [value for each in references if (value := each()) is not None]
    return f"{len(kept)} of {len(references)} objects to be freed; {_cycle_above(kept[0])}"


def _cycle_above(target):
    """Describe the nearest reference cycle that keeps `target`, among the objects that are not frozen."""
    objects = {id(each): each for each in gc.get_objects()}
    holders = {}
    for key, each in objects.items():
        for held in gc.get_referents(each):
            holders.setdefault(id(held), []).append(key)
    for start in list(_ancestors(id(target), holders))[:200]:
        reached = _ancestors(start, holders)
        if start in reached:
            cycle = [start]
            while (held := reached[cycle[-1]]) != start:
                cycle.append(held)
            return "this cycle keeps the first:\n" + "\n".join(f"{objects[key]!r:.170}" for key in cycle)
    return "no cycle keeps the first"


def _ancestors(start, holders):
    """Map each object that keeps `start` to the one through which it does, nearest first."""
    found = {}
    pending = deque([start])
    while pending and len(found) < OBJECTS_MAX:
        held = pending.popleft()
        for holder in holders.get(held, ()):
            if holder not in found:
                found[holder] = held
                pending.append(holder)
    return found
