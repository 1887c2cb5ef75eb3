"""Which failures use no retry under automatic concurrency, on a virtual clock."""

import heapq
import itertools
from collections import Counter, deque

import pytest

from tq import App
from tq.app.reporter import NullReporter
from tq.app.running import RunningTask
from tq.clock import SystemClock
from tq.messages import Delivery
from tq.worker.attempt import RunningAttempt
from tq.worker.calls.envelope import pack_batch
from tq.worker.results import CANCELLED, CRASH, ERROR, FATAL, RELEASED, TIMEOUT, AttemptResult
from tq.worker.slots.controller import SlotController, Usage
from tq.worker.slots.forgiveness import FORGIVEN_MAX, forgive
from tq.worker.worker_options import SLOTS_MIN

POLL_S = 0.02
FAILED = AttemptResult(ERROR, error="ValueError")
APP = App()
APP.task(name="single")(lambda: None)
APP.batch(name="batch", size=2)(lambda items: None)
REGISTRY = APP.registry("auto")


def delivery(attempt=1, failures=-1, task_type="single", max_retries=9):
    return Delivery(
        bytes(16), 1, task_type, b"", attempt, 60_000, "default", 150, 0, max_retries, failures=failures
    )


def attempt_of(delivered):
    context = RunningTask(delivered, NullReporter(), SystemClock(), 0)
    return RunningAttempt(delivered, REGISTRY[delivered.task_type], context, 0, None)


class World:
    """A worker whose tasks wait up to `wait_s` for one of `pool` connections. Only forgiveness saves them."""

    def __init__(self, run_s, *, pool=10**6, wait_s=2.0, ceiling=32):
        self.run_s, self.free, self.wait_s = run_s, pool, wait_s
        self.now_s = self.busy_s = self.reduced_s = 0.0
        self.ended = self.failed = self.sent = 0
        self.ready, self.waiting, self.events, self.order = deque(), deque(), [], itertools.count()
        self.running, self.calls, self.outcomes, self.broken = {}, Counter(), {}, set()
        self.controller = SlotController(ceiling, self, Usage())
        self._poll()

    def has_room_to_grow(self):
        return True

    def is_memory_short(self):
        return False

    def expects_long_runs(self):
        return True

    def shortest_timeout_s(self):
        return 300

    def longest_run_s(self):
        return self.now_s - min(self.running.values(), default=self.now_s)

    def send(self, count, *, broken_every=0):
        """Return the tasks. Broken ones fail for reasons of their own."""
        tasks = range(self.sent, self.sent + count)
        self.sent += count
        self.ready += tasks
        self.broken.update(tasks[::broken_every] if broken_every else ())
        return tasks

    def run(self):
        """Return the dead letters."""
        while len(self.outcomes) < self.sent:
            while self.ready and len(self.running) < self.controller.slots:
                self._start(self.ready.popleft())
            now_s, _, action, arguments = heapq.heappop(self.events)
            self.busy_s += len(self.running) * (now_s - self.now_s)
            self.now_s = now_s
            action(*arguments)
        return {task for task, has_succeeded in self.outcomes.items() if not has_succeeded}

    def _after(self, seconds, action, *arguments):
        heapq.heappush(self.events, (self.now_s + seconds, next(self.order), action, arguments))

    def _poll(self):
        self._update()
        self._after(POLL_S, self._poll)

    def _update(self):
        before = self.controller.slots
        self.controller.update(Usage(self.now_s, self.busy_s, self.ended, self.failed), len(self.running))
        if self.controller.slots < before:
            self.reduced_s = self.now_s

    def _start(self, task):
        self.calls[task] += 1
        self.running[task] = self.now_s
        self.waiting.append(call := (task, self.calls[task]))
        self._after(self.wait_s, self._give_up, call)
        self._serve()

    def _serve(self):
        while self.waiting and self.free:
            self.free -= 1
            self._after(self.run_s, self._finish, self.waiting.popleft()[0])

    def _finish(self, task):
        self.free += 1
        self._serve()
        self._end(task, has_succeeded=task not in self.broken)

    def _give_up(self, call):
        if call in self.waiting:
            self.waiting.remove(call)
            self._end(call[0], has_succeeded=False)

    def _end(self, task, *, has_succeeded):
        is_suspect = self.controller.is_growth_suspect(self.running[task], len(self.running))
        started_s = self.running.pop(task)
        self.ended += 1
        if not has_succeeded and started_s > self.reduced_s:
            self.failed += 1
            self._update()
        if not has_succeeded and is_suspect:
            forgiven = forgive(attempt_of(delivery(self.calls[task], 0)), FAILED)
            if forgiven is not None:
                self._after(forgiven.delay_ms / 1000, self.ready.appendleft, task)
                return
        self.outcomes[task] = has_succeeded


@pytest.mark.parametrize("ceiling", [32, 500])
@pytest.mark.parametrize("count", [150, 1_500])
@pytest.mark.parametrize(("pool", "wait_s"), [(5, 2.0), (4, 2.0), (6, 2.0), (10, 0.003)])
def test_growth_into_a_small_pool_dead_letters_nothing(pool, wait_s, count, ceiling):
    world = World(0.5, pool=pool, wait_s=wait_s, ceiling=ceiling)
    world.send(count)
    assert world.run() == set()
    assert world.calls.total() > count


def test_broken_tasks_among_them_still_end():
    world = World(0.5, pool=5)
    world.send(150, broken_every=25)
    assert world.run() == world.broken
    assert max(world.calls.values()) <= 1 + FORGIVEN_MAX


@pytest.mark.parametrize(("run_s", "extra_calls_max"), [(0.02, 0), (0.5, 300)])
def test_an_outage_from_the_start_adds_few_calls(run_s, extra_calls_max):
    world = World(run_s)
    tasks = world.send(3_000, broken_every=1)
    assert world.run() == set(tasks)
    assert world.calls.total() - len(tasks) <= extra_calls_max


@pytest.mark.parametrize("run_s", [0.02, 0.5])
@pytest.mark.parametrize("broken_every", [1, 50], ids=["an outage", "a few"])
def test_failures_at_a_steady_concurrency_are_the_tasks_own(run_s, broken_every):
    world = World(run_s)
    world.send(1_000)
    tasks = world.send(1_000, broken_every=broken_every)
    assert world.run() == world.broken
    assert {world.calls[task] for task in tasks} == {1}


def test_nothing_is_forgiven_within_the_first_slots():
    world = World(5.0)
    for _ in range(10):
        world.send(SLOTS_MIN, broken_every=2)
        world.run()
    assert set(world.calls.values()) == {1}


def test_slots_that_are_never_all_busy_become_steady_too():
    world = World(0.5)
    for _ in range(40):
        world.send(9)
        world.run()
    tasks = world.send(9, broken_every=9)
    world.run()
    assert world.controller.slots == 16 and world.calls[tasks[0]] == 1


def test_a_forgiven_failure_keeps_its_error_and_any_longer_delay():
    forgiven = forgive(attempt_of(delivery()), AttemptResult(TIMEOUT, error="too slow", delay_ms=30_000))
    assert (forgiven.cause, forgiven.delay_ms) == (RELEASED, 30_000)
    assert forgiven.error.endswith("this uses no retry\n\ntoo slow")


@pytest.mark.parametrize(
    "result", [*map(AttemptResult, (FATAL, CRASH, CANCELLED)), FAILED._replace(pause="vendor")]
)
def test_other_endings_stand(result):
    assert forgive(attempt_of(delivery()), result) is None


def test_a_task_that_allows_no_retry_is_not_run_again_even_in_a_batch():
    batch = pack_batch([delivery(task_type="batch"), delivery(task_type="batch", max_retries=0)])
    for delivered in (delivery(max_retries=0), batch):
        assert forgive(attempt_of(delivered), FAILED) is None


def test_a_handler_that_was_told_of_its_last_attempt_is_not_run_again():
    attempt = attempt_of(delivery(2, 1, max_retries=1))
    assert forgive(attempt, FAILED) is not None
    assert attempt.context.is_out_of_retries
    assert forgive(attempt, FAILED) is None


@pytest.mark.parametrize(
    ("attempt", "failures", "delay_ms"),
    [(1, -1, 1_000), (3, 0, 4_000), (4, 0, None), (9, 7, 2_000), (2, -1, None)],
)
def test_only_a_tasks_first_free_attempts_are_forgiven_also_in_a_batch(attempt, failures, delay_ms):
    batch = pack_batch([delivery(task_type="batch"), delivery(attempt, failures, "batch")])
    for delivered in (delivery(attempt, failures), batch):
        forgiven = forgive(attempt_of(delivered), FAILED)
        assert (forgiven and forgiven.delay_ms) == delay_ms
