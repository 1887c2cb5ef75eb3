"""Chooses one executor's number of slots from its throughput and failures. It does no I/O.

Every change is a trial. The controller doubles the slots and keeps them if throughput rises by a third, or
halves them and keeps that if throughput holds. It compares the time per task, which is occupancy divided by
throughput (Little's law): tasks that share the GIL, a pool or a saturated server slow each other down.

Tasks that wait for seconds would make that take minutes, so their slots are doubled on idle CPU alone, and
checked afterwards.

Growth is unconfirmed until a sample has been accepted. `forgiveness` spares the tasks that fail meanwhile.
"""

from dataclasses import dataclass
from math import inf, sqrt
from typing import NamedTuple, Protocol

from tq.worker.worker_options import SLOTS_MIN

SAMPLE_TURNOVERS = 2
SAMPLE_S_MIN, SAMPLE_TASKS_MIN = 0.25, 64
"""The least duration and number of tasks of one throughput measurement.

With exponential run times, about 1 % of such samples are off by SLOWDOWN_MAX.
"""
QUICK_SAMPLE_S_MIN, QUICK_SAMPLE_TASKS_MIN, QUICK_SLOWDOWN_MAX = 0.05, 16, 1.25
"""The smaller measurement that suffices to keep adding slots, and the slowdown up to which it does."""
BUSY_SHARE_MIN = 0.6
"""The share of the slots that must be busy before more are added.

Slots also stand empty while a result commits, so a backlog does not keep all of them busy.
"""
RUN_S_MIN = 0.002
"""The least run time at which slots are added. Prefetch serves shorter tasks better."""
SLOWDOWN_MAX = 1.5
"""How many times slower each task may get when the slots double. It equals a third more throughput."""
LONG_RUN_S = 0.2
"""Tasks count as long from this run time, and their slots double this often."""
RAMP_SLOTS_MAX = 128
"""The most slots that long tasks can get on idle CPU alone, before their throughput is measured."""
RAMP_SLOTS_PER_TIMEOUT_S = 4 / 3
"""The most slots that long tasks can get before throughput is measured, per second of their timeout.

If only four such tasks can end per second, the last one of a ramp waits for a third of its timeout.
"""
RAMP_USEFUL_SHARE_MIN = 0.25
MORE_FAILURES, MEMORY_SHORT = "more tasks failed", "memory is short"
FAILURE_RISE_MIN = 0.05
FAILURE_HISTORY_TASKS = 200
IDLE_S = 10.0
"""How long slots stay unused before they are given up."""
MEMORY_PAUSE_S = 1.0
"""The time between reductions for lack of memory."""
FAILURE_PAUSE_S = 5.0
"""How long no slots are added after failures that added slots did not cause. They are usually an outage."""
STEADY_SAMPLES = 4
"""After how many measurements' worth of tasks an unchanged number of slots counts as harmless.

That holds even if few of them are in use.
"""
SHRINK_PAUSE_SAMPLES = 30
"""How many measurements to wait after fewer slots proved slower, so that such trials cost about 5 %."""


class Usage(NamedTuple):
    """An executor's totals, or their difference over a window.

    busy_s: the time that slots were occupied, summed over the slots.
    """

    seconds: float = 0.0
    busy_s: float = 0.0
    ended: int = 0
    failed: int = 0

    def since(self, earlier: Usage) -> Usage:
        return Usage._make(now - then for now, then in zip(self, earlier, strict=True))


class Environment(Protocol):
    """The facts about the worker that `SlotController` asks for only when needed, since they are costly."""

    def has_room_to_grow(self) -> bool:
        """Whether there is CPU time and memory for twice the tasks."""
        ...

    def is_memory_short(self) -> bool: ...

    def expects_long_runs(self) -> bool:
        """Whether the running tasks are expected to be long.

        False if most running tasks are of types that have just been short, and so are stalled.
        """
        ...

    def shortest_timeout_s(self) -> float:
        """Return the shortest timeout of the running tasks."""
        ...

    def longest_run_s(self) -> float:
        """For how long the oldest running task has run, or 0."""
        ...


class Barrier:
    """A number of slots that did harm. It is tried again after a wait that doubles with each hit."""

    def __init__(self, wait_s_min: float, wait_s_max: float) -> None:
        self.slots = 0
        """The number of slots that did harm, or 0 if none is known."""
        self.until_s = 0.0
        self._wait_s = self._wait_s_min = wait_s_min
        self._wait_s_max = wait_s_max

    def hit(self, slots: int, now_s: float) -> None:
        self.slots, self.until_s = slots, now_s + self._wait_s
        self._wait_s = min(2 * self._wait_s, self._wait_s_max)

    def clear_up_to(self, slots: int) -> None:
        if self.slots <= slots:
            self.slots, self._wait_s = 0, self._wait_s_min

    def is_reached(self, slots: int) -> bool:
        return 0 < self.slots <= slots


class FailureRate:
    """The share of recent tasks that failed, to tell a rise from chance."""

    def __init__(self) -> None:
        self._failed = self._ended = 0.0

    def add(self, window: Usage) -> None:
        ended = self._ended + window.ended
        kept = min(1.0, FAILURE_HISTORY_TASKS / ended) if ended else 1.0
        self._failed, self._ended = (self._failed + window.failed) * kept, ended * kept

    def is_exceeded(self, window: Usage) -> bool:
        """Whether failures rose by five points, and by more than three standard deviations."""
        known = max(self._ended, SAMPLE_TASKS_MIN)
        share = self._failed / self._ended if self._ended else 0.0
        # The usual share is an estimate too, and none in `known` tasks does not mean never.
        variance = window.ended * (share + 1 / known) * (1 + window.ended / known)
        return window.failed > (share + FAILURE_RISE_MIN) * window.ended + 3 * sqrt(variance) + 1


@dataclass
class _Ramp:
    """A rapid increase of the slots for long tasks, which no measured throughput has confirmed yet.

    first_run_s: the run time of the tasks that began before it, once all of them have ended.
    """

    began: Usage
    first_run_s: float = 0.0
    is_checked: bool = False


class SlotController:
    """Adapts one executor's number of slots.

    Call `update` every few tens of milliseconds, and after a failure.
    """

    def __init__(self, ceiling: int, environment: Environment, usage: Usage, floor: int = SLOTS_MIN) -> None:
        self.slots = self._floor = min(floor, ceiling)
        self.cause = ""
        """Why the slots were last reduced, or empty if they were merely unused."""
        self.ceiling = ceiling
        self._environment = environment
        self._slower, self._failing = Barrier(2, 60), Barrier(30, 600)
        self._failures = FailureRate()
        self._alarm_share = 1.0
        """The share of tasks that failed when slots were last removed.

        If it stays that high, they were no cause.
        """
        self._usage = self._window_start = usage
        self._changed_s = self._peak_since_s = usage.seconds
        self._peak = 0
        self._is_settling = False
        """Whether the number of slots has changed so recently that tasks from before still distort
        measurements.
        """
        self._slots_before = 0
        """The number of slots before the change that is being tried, or 0 if none is."""
        self._task_s = 0.0
        """The baseline time per task, with which a change of slots is compared, or 0 until it is known."""
        self._doubted_s = 0.0
        """The time per task in the last measurement, if that was slower than allowed."""
        self._shrink_after_s = 0.0
        self._ramp_start: Usage | None = usage
        """The totals from which a rapid increase of slots counts ended tasks.

        It is None after such an increase, until a measurement has been accepted.
        """
        self._ramp: _Ramp | None = None
        self._steady = self.slots
        """The most running tasks that are known to do no harm."""
        self._above_steady_s = -inf
        """When more tasks last ran than the number that is known to do no harm."""
        self._ended_at_change = usage.ended
        self._is_outage = False
        """Whether most tasks failed in the last accepted measurement, so that failures say nothing about
        slots.
        """

    def is_growth_suspect(self, started_s: float, running: int) -> bool:
        """Whether a failed attempt ran with added slots that are not yet known to be harmless, or were
        removed.

        `running` includes the attempt.
        """
        return not self._is_outage and (running > self._steady or started_s <= self._above_steady_s)

    def lower_ceiling(self, ceiling: int) -> None:
        self.ceiling = min(self.ceiling, max(ceiling, self._floor))
        if self.slots > self.ceiling:
            self._change(self.ceiling)

    def update(self, usage: Usage, running: int, *, is_starting: bool = False) -> None:
        """Adapt the slots to the latest usage.

        is_starting: the executor does not have all its slots yet, so its speed says nothing about them.
        """
        is_idle = not running and usage.ended == self._usage.ended
        self._usage, window = usage, usage.since(self._window_start)
        self._track_steady(running)
        if self.slots > self._floor and self._failures.is_exceeded(window):
            self._retreat_from_failures(window)
        elif self._must_free_memory(is_starting=is_starting):
            self._change(self.slots // 2, MEMORY_SHORT)
        elif is_starting:
            self._postpone_trial()
        elif is_idle:
            self._start_window()
        elif not (self._undo_ramp(running) or self._extend_ramp(running)):
            self._measure(window, running)
        self._give_up_unused(running)

    def _postpone_trial(self) -> None:
        """Restart the trial of the last change of slots from now. Failures so far still count against it."""
        self._is_settling = True
        self._changed_s, self._ended_at_change = self._usage.seconds, self._usage.ended
        if self._ramp is not None:
            self._ramp_start = self._ramp.began = self._usage

    def _track_steady(self, running: int) -> None:
        if running > self._steady:
            self._above_steady_s = self._usage.seconds
        # The tasks that a reduction leaves running are no growth.
        self._steady = min(self._steady, max(self.slots, running))
        sample_tasks = max(SAMPLE_TASKS_MIN, SAMPLE_TURNOVERS * self.slots)
        if self._usage.ended - self._ended_at_change >= STEADY_SAMPLES * sample_tasks:
            self._confirm_slots()

    def _confirm_slots(self) -> None:
        self._steady, self._above_steady_s = max(self._steady, self.slots), -inf

    # ------------------------------------------------------------ measured changes

    def _measure(self, window: Usage, running: int) -> None:
        if self._is_settling:
            if window.ended >= self.slots >= running:
                self._is_settling = False
                self._start_window()
        elif self._is_sample(window):
            self._start_window()
            self._judge(window)

    def _is_sample(self, window: Usage) -> bool:
        if window.ended < SAMPLE_TURNOVERS * self.slots:
            return False
        is_growing = not self._slower.slots and self._slots_before < self.slots
        if is_growing and not 0 < QUICK_SLOWDOWN_MAX * self._task_s < window.busy_s / window.ended:
            return window.seconds >= QUICK_SAMPLE_S_MIN and window.ended >= QUICK_SAMPLE_TASKS_MIN
        return window.seconds >= SAMPLE_S_MIN and window.ended >= SAMPLE_TASKS_MIN

    def _judge(self, sample: Usage) -> None:
        task_s, before = sample.busy_s / sample.ended, self._slots_before
        is_busy = sample.busy_s >= BUSY_SHARE_MIN * self.slots * sample.seconds
        doubted_s, self._doubted_s = self._doubted_s, 0.0
        is_slower = 0 < self._task_s * _slowdown_max(self.slots / before if before else 2) < task_s
        if before > self.slots:
            self._judge_reduction(task_s, sample.seconds)
        elif not is_slower:
            self._slots_before = 0
            if is_busy:
                self._accept(sample, task_s, is_new=bool(before))
        elif not doubted_s:
            self._doubted_s = task_s  # a pause of the process spoils one sample, so take a second
        elif before:
            self._slower.hit(self.slots, self._usage.seconds)
            self._change(before, "more slots did not raise throughput")
        elif self.slots == self._floor:
            self._task_s = min(task_s, doubted_s)
        elif is_busy and self._usage.seconds >= self._shrink_after_s:
            self._try(self.slots // 2, min(task_s, doubted_s))

    def _accept(self, sample: Usage, task_s: float, *, is_new: bool) -> None:
        """Keep the slots, which are busy and have done no harm, and try more."""
        if self.slots > self._steady:
            self._failures.add(sample)
        self._confirm_slots()
        self._slower.clear_up_to(self.slots)
        is_false_alarm = 2 * sample.failed >= self._alarm_share * sample.ended
        self._failing.clear_up_to(self.ceiling if is_false_alarm else self.slots)
        self._ramp_start, self._ramp = self._usage, None
        if is_new or not self._task_s:
            self._task_s = task_s
        elif task_s < self._task_s:  # a gradual slowdown must not become the norm
            self._task_s -= (self._task_s - task_s) / 4
        self._is_outage = 2 * sample.failed >= sample.ended
        is_worthwhile = task_s >= RUN_S_MIN and not self._is_outage
        if is_worthwhile and (slots := self._next_slots()) and self._environment.has_room_to_grow():
            self._try(slots, task_s)

    def _judge_reduction(self, task_s: float, sample_s: float) -> None:
        now_s, before = self._usage.seconds, self._slots_before
        if self._task_s <= task_s * _slowdown_max(before / self.slots):
            self._shrink_after_s = now_s + SHRINK_PAUSE_SAMPLES * sample_s
            self._change(before)
            return
        self._slower.hit(before, now_s)
        self._slots_before, self._task_s = 0, task_s
        if self.slots > self._floor:
            self._try(self.slots // 2, task_s)

    def _next_slots(self) -> int:
        """Return the number of slots to try next, or 0. Near one that caused failures, the step is small.

        Such failures cost retries.
        """
        now_s, slots = self._usage.seconds, min(2 * self.slots, self.ceiling)
        if self._failing.is_reached(slots):
            if now_s < self._failing.until_s:
                return 0
            slots = min(self.slots + self.slots // 4, slots)
        is_barred = self._slower.is_reached(slots) and now_s < self._slower.until_s
        return 0 if is_barred or slots == self.slots else slots

    def _try(self, slots: int, task_s: float) -> None:
        before = self.slots
        self._change(slots)
        self._slots_before, self._task_s = before, task_s

    # ------------------------------------------------------------ long tasks

    def _extend_ramp(self, running: int) -> bool:
        """Double the slots if all are taken by tasks that wait for long. Return whether it did."""
        usage, start = self._usage, self._ramp_start
        if 2 * running < self.slots:
            self._ramp_start, self._ramp = usage, None
        if start is None or usage.seconds - max(start.seconds, self._changed_s) < LONG_RUN_S:
            return False
        if usage.ended - start.ended > max(SLOTS_MIN, self.slots // 4):
            self._ramp_start = None if self._ramp else usage
            return False
        slots = min(2 * self.slots, self.ceiling, RAMP_SLOTS_MAX)
        has_measured_long_runs = self._task_s >= LONG_RUN_S
        if (
            not running >= self.slots < slots
            or self._slots_before > self.slots
            or self._failing.is_reached(slots)
            or (has_measured_long_runs and self._slower.is_reached(slots))
            or not self._environment.expects_long_runs()
            or slots > RAMP_SLOTS_PER_TIMEOUT_S * self._environment.shortest_timeout_s()
            or not self._environment.has_room_to_grow()
        ):
            return False
        self._change(slots)
        self._ramp = self._ramp or _Ramp(usage)
        if not has_measured_long_runs:
            self._task_s = 0.0
        return True

    def _undo_ramp(self, running: int) -> bool:
        """Remove rapidly added slots if far fewer tasks end than were started. Return whether it did.

        Such tasks are queued for something, such as a pool. Samples would take minutes to show that.
        """
        ramp, now_s = self._ramp, self._usage.seconds
        if ramp is None or ramp.is_checked:
            return False
        window = self._usage.since(ramp.began)
        if not ramp.first_run_s and self._environment.longest_run_s() <= window.seconds:
            ramp.first_run_s = window.seconds + LONG_RUN_S
            self._task_s = self._task_s or ramp.first_run_s
        if not ramp.first_run_s or now_s - self._changed_s < SAMPLE_TURNOVERS * ramp.first_run_s:
            return False
        ramp.is_checked = True
        useful_slots = ramp.first_run_s * window.ended / window.seconds
        if useful_slots >= RAMP_USEFUL_SHARE_MIN * running:
            return False
        self._ramp_start = self._ramp = None
        self._change(round(SLOWDOWN_MAX * useful_slots), "more slots did not raise throughput")
        self._slower.hit(self.slots + 1, now_s)
        return True

    # ------------------------------------------------------------ reductions that need no trial

    def _retreat_from_failures(self, window: Usage) -> None:
        self._alarm_share = window.failed / window.ended
        now_s, is_trial = self._usage.seconds, 0 < self._slots_before < self.slots
        if is_trial or self._ramp:
            self._failing.hit(self.slots, now_s)
        else:
            self._failing.slots = self.slots
            self._failing.until_s = max(self._failing.until_s, now_s + FAILURE_PAUSE_S)
        self._window_start = self._usage  # these failures must not count as usual
        self._ramp_start, self._ramp, self._task_s = None, None, 0.0
        self._change(self._slots_before if is_trial else self.slots // 2, MORE_FAILURES)

    def _must_free_memory(self, *, is_starting: bool) -> bool:
        is_due = is_starting or self._usage.seconds - self._changed_s >= MEMORY_PAUSE_S
        return is_due and self.slots > self._floor and self._environment.is_memory_short()

    def _give_up_unused(self, running: int) -> None:
        self._peak = max(self._peak, running)
        if self._usage.seconds - self._peak_since_s >= IDLE_S:
            if (slots := max(2 * self._peak, self._floor)) < self.slots:
                self._change(slots)
            self._is_outage &= self._peak > 0
            self._peak, self._peak_since_s = running, self._usage.seconds

    def _change(self, slots: int, cause: str = "") -> None:
        self.slots, self.cause = max(slots, self._floor), cause
        self._slots_before, self._is_settling, self._changed_s = 0, True, self._usage.seconds
        self._doubted_s, self._ended_at_change = 0.0, self._usage.ended
        self._start_window()

    def _start_window(self) -> None:
        if self.slots <= self._steady:  # or the failures that growth causes would come to count as usual
            self._failures.add(self._usage.since(self._window_start))
        self._window_start = self._usage


def _slowdown_max(growth: float) -> float:
    """Return how much slower tasks may get if the slots are multiplied by `growth`."""
    return 1 + (SLOWDOWN_MAX - 1) * (growth - 1)
