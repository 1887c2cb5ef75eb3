"""The slot controller against simulated services, on a virtual clock."""

import heapq
import random
from collections import deque

import pytest

from tq.worker.slots.controller import IDLE_S, RAMP_SLOTS_MAX, SlotController, Usage
from tq.worker.worker_options import SLOTS_MIN

POLL_S = 0.02
REFUSAL_S = 0.003


class World:
    """A worker with a backlog, whose tasks call one service. It is also the controller's environment.

    shape: of the gamma distribution of run times; 1 is exponential, and the default nearly constant.
    pool: calls above this number wait their turn. connections: calls above this number are refused.
    """

    def __init__(self, run_s, *, ceiling=32, seed=1, **conditions):
        self.rng = random.Random(seed)
        self.run_s, self.shape, self.failure_share = run_s, 10_000, 0.0
        self.pool = self.connections = self.backlog = 10**9
        self.has_room, self.lacks_memory, self.is_stalled = True, False, False
        self.timeout_s = 300
        self.is_starting = False
        vars(self).update(conditions)
        self.now_s = self.reduced_s = self.slowest_s = 0.0
        self.busy_s = 0.0
        self.running = self.serving = self.ended = self.failed = self.counted_failures = 0
        self.queued, self.ends = deque(), []
        self.controller = SlotController(ceiling, self, Usage())
        self.history = []

    def has_room_to_grow(self):
        return self.has_room

    def is_memory_short(self):
        return self.lacks_memory

    def expects_long_runs(self):
        return not self.is_stalled

    def shortest_timeout_s(self):
        return self.timeout_s

    def longest_run_s(self):
        return self.now_s - min((*self.queued, *(began_s for _, began_s, _ in self.ends)), default=self.now_s)

    @property
    def slots(self):
        return self.controller.slots

    def run(self, seconds):
        """Return the tasks that succeeded per second, and keep the slots at each poll in `history`."""
        succeeded, self.history = self.ended - self.failed, []
        for _ in range(round(seconds / POLL_S)):
            poll_s = self.now_s + POLL_S
            self._fill()
            while self.ends and self.ends[0][0] <= poll_s:
                self._end(*heapq.heappop(self.ends))
                self._fill()
            self._advance(poll_s)
            self._update()
            self.history.append(self.slots)
        return (self.ended - self.failed - succeeded) / seconds

    def _advance(self, now_s):
        self.busy_s += self.running * (now_s - self.now_s)
        self.now_s = now_s

    def _update(self):
        before = self.slots
        usage = Usage(self.now_s, self.busy_s, self.ended, self.counted_failures)
        self.controller.update(usage, self.running, is_starting=self.is_starting)
        if self.slots < before:
            self.reduced_s = self.now_s

    def _fill(self):
        while self.running < self.slots and self.backlog:
            self.running += 1
            self.backlog -= 1
            if self.serving >= self.connections:
                heapq.heappush(self.ends, (self.now_s + REFUSAL_S, self.now_s, False))
            else:
                self.queued.append(self.now_s)
                self._serve()

    def _serve(self):
        while self.queued and self.serving < self.pool:
            self.serving += 1
            run_s = self.rng.gammavariate(self.shape, self.run_s / self.shape)
            heapq.heappush(self.ends, (self.now_s + run_s, self.queued.popleft(), True))

    def _end(self, end_s, began_s, was_served):
        self._advance(end_s)
        self.running -= 1
        self.serving -= was_served
        self.ended += 1
        self.slowest_s = max(self.slowest_s, end_s - began_s)
        self._serve()
        if not was_served or self.rng.random() < self.failure_share:
            self.failed += 1
            self.counted_failures += began_s > self.reduced_s
            self._update()


@pytest.mark.parametrize(("ceiling", "seconds"), [(32, 0.6), (500, 1.2), (6, 0.2), (2, 0.1)])
def test_short_waiting_tasks_reach_the_ceiling_quickly_and_stay(ceiling, seconds):
    world = World(0.02, ceiling=ceiling)
    world.run(seconds)
    world.run(3)
    assert set(world.history) == {ceiling}


@pytest.mark.parametrize(("lacks_memory", "slots"), [(False, 8), (True, SLOTS_MIN)])
def test_slots_that_are_still_starting_are_not_judged_but_memory_is(lacks_memory, slots):
    world = World(0.02, pool=SLOTS_MIN)
    while world.slots == SLOTS_MIN:
        world.run(POLL_S)

    world.is_starting, world.lacks_memory = True, lacks_memory
    world.run(5)

    assert set(world.history) == {slots}


@pytest.mark.parametrize(("seed", "failure_share"), [(0, 0.0), (1, 0.03), (2, 0.3)])
def test_random_run_times_and_unrelated_failures_cost_little_throughput(seed, failure_share):
    world = World(0.05, seed=seed, shape=1, failure_share=failure_share)
    world.run(40)
    assert world.run(60) > 0.9 * (1 - failure_share) * 32 / 0.05


@pytest.mark.parametrize("shape", [3, 10_000])
def test_long_tasks_ramp_up_without_waiting_for_their_ends(shape):
    world = World(2.0, ceiling=500, shape=shape)
    world.run(1.5)
    assert world.slots == RAMP_SLOTS_MAX
    world.run(60)
    assert world.slots == 500


def test_a_burst_of_long_tasks_after_short_ones_ramps_up_too():
    world = World(0.001, ceiling=500)
    world.run(1)
    assert world.slots == SLOTS_MIN
    world.run_s, world.backlog = 2.0, 100
    world.run(3.8)
    assert (world.backlog, world.running) == (0, 0)


def test_a_stalled_service_gets_no_more_calls():
    world = World(0.001)
    world.run(1)
    world.run_s, world.is_stalled = 5.0, True
    world.run(5)
    assert set(world.history) == {SLOTS_MIN}


@pytest.mark.parametrize("run_s", [0.02, 2.0])
def test_it_does_not_grow_without_spare_cpu_or_memory(run_s):
    world = World(run_s, has_room=False)
    world.run(30)
    assert set(world.history) == {SLOTS_MIN}


def test_short_memory_takes_slots_away():
    world = World(0.02)
    world.run(2)
    world.lacks_memory, world.has_room = True, False
    world.run(3)
    assert (world.slots, world.controller.cause) == (SLOTS_MIN, "memory is short")


@pytest.mark.parametrize(("pool", "best"), [(1, 4), (8, 8), (16, 16)])
def test_it_stops_at_a_full_pool_and_probes_ever_more_rarely(pool, best):
    world = World(0.02, ceiling=500, pool=pool)
    world.run(70)
    assert world.run(120) > 0.95 * pool / 0.02
    assert max(world.history) == 2 * best
    assert world.history.count(best) > 0.95 * len(world.history)


def test_long_tasks_behind_a_pool_come_back_down():
    world = World(0.5, pool=8)
    world.run(120)
    assert world.run(240) > 0.95 * 8 / 0.5
    assert max(world.history) <= 3 * 8
    assert world.history.count(min(world.history)) > 0.8 * len(world.history)


@pytest.mark.parametrize(("pool", "run_s"), [(1, 1.0), (5, 2.0), (15, 2.0), (6, 10.0)])
def test_a_ramp_into_a_pool_is_undone_within_a_few_run_times_and_not_repeated(pool, run_s):
    world = World(run_s, ceiling=500, pool=pool)
    world.run(3 * run_s * max(1, 4 / pool) + 2)
    assert max(world.history) == RAMP_SLOTS_MAX
    assert world.run(300 * run_s) > 0.9 * pool / run_s
    assert max(world.history) <= 3 * max(pool, SLOTS_MIN) + 8


@pytest.mark.parametrize("seed", range(5))
def test_a_ramp_of_tasks_with_very_uneven_run_times_is_kept(seed):
    world = World(20.0, ceiling=RAMP_SLOTS_MAX, shape=1, seed=seed)
    world.run(1.5)
    assert world.run(600) > 0.85 * RAMP_SLOTS_MAX / 20


@pytest.mark.parametrize(("pool", "timeout_s"), [(4, 5), (6, 10), (5, 30), (4, 60)])
def test_a_ramp_into_a_pool_leaves_the_tasks_time_to_finish(pool, timeout_s):
    world = World(1.0, ceiling=500, pool=pool, timeout_s=timeout_s)
    world.run(600)
    assert world.slowest_s < timeout_s


def test_it_shrinks_when_the_service_saturates_and_grows_when_it_recovers():
    world = World(0.02)
    world.run(2)
    world.pool = 4
    world.run(10)
    assert min(world.history) == 4
    world.pool = 100
    world.run(65)
    assert world.slots == 32


def test_a_pause_of_the_process_changes_nothing():
    world = World(0.02)
    world.run(2)
    world.ends = [(end_s + 0.4, *rest) for end_s, *rest in world.ends]
    world.is_stalled = True
    world.run(3)
    assert set(world.history) == {32}


def test_slower_tasks_keep_their_slots_if_they_need_them():
    world = World(0.02)
    world.run(2)
    world.run_s = 0.1
    assert world.run(30) > 0.95 * 32 / 0.1
    assert world.slots == 32


@pytest.mark.parametrize("run_s", [0.02, 2.0])
def test_a_connection_limit_is_remembered_and_costs_few_failures(run_s):
    world = World(run_s, connections=10)
    world.run(25)
    assert world.slots == 8
    assert 0 < world.failed <= 12
    world.run(575)
    assert world.slots == 10
    assert world.failed <= 40


def test_it_shrinks_in_an_outage_and_recovers_afterwards():
    world = World(0.02)
    world.run(2)
    world.failure_share = 1.0
    world.run(1)
    world.run(20)
    assert set(world.history) == {SLOTS_MIN}
    world.failure_share = 0.0
    world.run(3)
    assert world.slots == 32


def test_unused_slots_are_given_up():
    world = World(0.02, backlog=2_000)
    world.run(2)
    assert world.slots == 32
    world.run(2 * IDLE_S)
    assert world.slots == SLOTS_MIN
