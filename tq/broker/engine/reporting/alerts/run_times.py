"""Finds a release that is much slower than the last, from samples of each release's run times.

Every node keeps the samples in memory, so they outlast a failover, but not a restart of all nodes.
"""

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from statistics import median_low

from tq.broker.engine.reporting.alerts.kinds import HOUR_MS, alert, span
from tq.broker.machine.effects import ApplyResult
from tq.messages import Alert, Deploy
from tq.model.task import COMPLETED

SAMPLES_PER_ENTRY = 10
SAMPLES_MIN, SAMPLES_MAX = 10, 100
"""The fewest and the most run times that are compared for one task type in one release."""
TYPES_MAX = 100
RELEASES_MAX = 4
SLOW_FACTOR, SLOWER_MS_MIN = 3, 100
COMPARED_MS = 24 * HOUR_MS
"""For how long after its deploy a release is compared. Later, its work may simply have changed."""


class RunTimes:
    def __init__(self, waited_ms: Callable[[bytes, int], int]) -> None:
        """Start without samples. `waited_ms` returns a run's time in warm waits, which does not count."""
        self._waited_ms = waited_ms
        self._samples: dict[str, dict[str, deque[int]]] = {}
        """The run times by release and task type. The release that completed a task last is last."""

    def record(self, outcome: ApplyResult) -> None:
        releases = {
            session.worker_id: session.release for session, _ in outcome.completions if session.release
        }
        if not releases:
            return
        for task in outcome.ended[:SAMPLES_PER_ENTRY]:
            record = outcome.archived.get(task.task_id)
            if task.state == COMPLETED and record is not None and record.worker_id in releases:
                run_ms = record.ended_ms - record.started_ms - self._waited_ms(task.task_id, record.token)
                self._add(releases[record.worker_id], task.policy.queue_type.task_type, max(run_ms, 0))

    def _add(self, release: str, task_type: str, run_ms: int) -> None:
        types = self._samples[release] = self._samples.pop(release, {})
        if len(self._samples) > RELEASES_MAX:
            del self._samples[next(iter(self._samples))]
        if task_type in types:
            types[task_type].append(run_ms)
        elif len(types) < TYPES_MAX:
            types[task_type] = deque([run_ms], SAMPLES_MAX)

    def alerts(
        self, deploys: Sequence[Deploy], is_running: Callable[[str], bool], now_ms: int
    ) -> Iterator[Alert]:
        """Compare each recent release with the last one that ran the same type. deploys: oldest first."""
        sampled = {each.release: each for each in deploys if each.release in self._samples}
        order = sorted(sampled.values(), key=deploys.index, reverse=True)
        for position, (at_ms, release, is_rollback) in enumerate(order):
            if is_rollback or now_ms - at_ms > COMPARED_MS or not is_running(release):
                continue
            earlier = [each.release for each in order[position + 1 :]]
            if slower := list(self._find_slower(release, earlier)):
                others = f", and {len(slower) - 1} more types are slower" if len(slower) > 1 else ""
                yield alert("release_slow", f"release {release} is slow: {max(slower)[1]}{others}", release)

    def _find_slower(self, release: str, earlier: list[str]) -> Iterator[tuple[int, str]]:
        """Yield how much longer each slower type takes, and a description."""
        for task_type, runs in self._samples[release].items():
            last = next((each for each in earlier if task_type in self._samples[each]), None)
            if last is None or min(len(runs), len(before := self._samples[last][task_type])) < SAMPLES_MIN:
                continue
            run_ms = median_low(runs)
            usual_ms = median_low(before)
            if run_ms >= max(SLOW_FACTOR * usual_ms, usual_ms + SLOWER_MS_MIN):
                yield (
                    run_ms - usual_ms,
                    f"{task_type} takes {span(run_ms)}, against {span(usual_ms)} in {last}",
                )
