"""Computes a namespace's alerts on the leader, whenever its statistics are built."""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator

from tq.broker.engine.component import Component
from tq.broker.engine.reporting.alerts.kinds import alert, counted, in_order, span
from tq.broker.engine.reporting.alerts.of_schedules import ScheduleWatch
from tq.broker.engine.reporting.alerts.of_stats import OLD_MS, alerts_of_stats
from tq.broker.engine.reporting.alerts.run_times import RunTimes
from tq.broker.engine.reporting.history.recorder import HistoryRecorder
from tq.broker.engine.reporting.history.reports import HistoryReports
from tq.broker.engine.reporting.slices import Job, visit
from tq.broker.engine.reporting.statistics import startable_age_ms
from tq.broker.machine.effects import ApplyResult
from tq.broker.machine.flow.keys import TYPE
from tq.broker.machine.machine import Machine
from tq.broker.machine.ready_queue import ReadyQueue
from tq.broker.machine.sessions import Session
from tq.broker.sessions.registry import WorkerRegistry
from tq.messages import Alert, Stats
from tq.messages.flow import BROKEN, PAUSED
from tq.messages.history import failure_rate
from tq.model.task import DEAD_LETTER, PENDING

SURVEY_MS = 5_000
"""How long the alerts that are costly to find are reused."""
CLOSED_KEYS_READ_MAX = 500
LIMITS_NAMED_MAX = 5
RELEASE_MINUTES, DEAD_LETTER_MINUTES, FAILURE_MINUTES = 60, 10, 5
FAILURES_MIN, FAILURE_RATE_MAX = 10, 0.1


class AlertList(Component):
    def __init__(
        self,
        machine: Machine,
        registry: WorkerRegistry,
        history: HistoryRecorder,
        reports: HistoryReports,
        *,
        now_ms: Callable[[], int],
        waited_ms: Callable[[bytes, int], int],
        others: Callable[[], Iterable[Alert]],
    ) -> None:
        """Create the list.

        now_ms: returns the time that a new log entry would get.
        waited_ms: see `RunTimes`.
        others: returns the alerts found elsewhere.
        """
        self._state = machine.state
        self._registry = registry
        self._history = history
        self._reports = reports
        self._now_ms = now_ms
        self._others = others
        self._schedules = ScheduleWatch(machine.state, machine.schedules)
        self._run_times = RunTimes(waited_ms)
        self._is_leader = False
        self._surveyed: list[Alert] = []
        self._next_survey_ms = 0

    def on_elected(self) -> None:
        self._is_leader = True
        self._next_survey_ms = 0

    def on_step_down(self) -> None:
        self._is_leader = False

    def on_applied(self, outcome: ApplyResult) -> None:
        if outcome.completions:
            self._run_times.record(outcome)

    def add_to(self, stats: Stats) -> Job[Stats]:
        """Add the alerts to the statistics.

        A follower adds nothing, since it does not know which workers are connected.
        """
        if not self._is_leader:
            return stats
        if (now_ms := self._now_ms()) >= self._next_survey_ms:
            self._next_survey_ms = now_ms + SURVEY_MS
            self._surveyed = yield from self._survey(now_ms)
        found = (
            alerts_of_stats(stats),
            self._of_flow(),
            self._surveyed,
            self._schedules.alerts(),
            self._others(),
        )
        return stats._replace(alerts=in_order(each for some in found for each in some))

    def _survey(self, now_ms: int) -> Job[list[Alert]]:
        found = [*self._of_releases(now_ms), *self._of_failures()]
        found += yield from self._of_workers()
        found += yield from self._of_waits(now_ms)
        yield from self._schedules.check(now_ms)
        return found

    def _of_flow(self) -> Iterator[Alert]:
        flow = self._state.flow
        counts = flow.closed_counts.copy()
        limits: dict[str, dict[str, None]] = {BROKEN: {}, PAUSED: {}}
        for name, text, role in flow.closed_ids.page(("", "", ""), CLOSED_KEYS_READ_MAX):
            closure = flow.keys[role, name, text].closure
            if closure is not None and role == TYPE:
                counts[closure.label] -= 1
                reason = closure.reason and f" ({closure.reason})"
                yield alert("type_paused", f"task type {name} is paused{reason}", name)
            elif closure is not None and len(limits[closure.label]) < LIMITS_NAMED_MAX:
                limits[closure.label][name] = None
        for label, kind, one, several in (
            (BROKEN, "breaker_tripped", "breaker has tripped", "breakers have tripped"),
            (PAUSED, "keys_paused", "key is paused", "keys are paused"),
        ):
            if count := counts[label]:
                tasks = f"the tasks of {', '.join(limits[label])}" if limits[label] else "tasks"
                text = f"{count:,} {one if count == 1 else several}, holding back {tasks}"
                yield alert(kind, f"{text}; see `tq-admin limits list`")

    def _of_releases(self, now_ms: int) -> Iterator[Alert]:
        if not self._history.deploys.releases:
            return
        found = self._reports.releases(RELEASE_MINUTES)
        for each in found.releases:
            if each.is_suspect and each.workers:
                usual = failure_rate(found.completed - each.completed, found.failed - each.failed)
                attempts = counted(each.completed + each.failed, "attempt")
                text = f"release {each.release} failed {each.error_rate:.1%} of {attempts}"
                yield alert("release_suspect", f"{text}; the other workers failed {usual:.1%}", each.release)
        yield from self._run_times.alerts(
            self._history.deploys.deploys, lambda release: self._history.count_workers(release) > 0, now_ms
        )

    def _of_failures(self) -> Iterator[Alert]:
        tallies = [step.total for step in self._reports.steps(FAILURE_MINUTES, ())]
        failed = sum(each.failed for each in tallies)
        attempts = failed + sum(each.completed for each in tallies)
        if failed >= FAILURES_MIN and failed > FAILURE_RATE_MAX * attempts:
            text = f"{failed / attempts:.0%} of the attempts of the last {FAILURE_MINUTES} min failed"
            yield alert("attempts_failing", f"{text}; see `tq-admin timings`")
        if not self._state.totals[DEAD_LETTER]:
            return
        recent: Counter[str] = Counter()
        for step in self._reports.steps(DEAD_LETTER_MINUTES):
            recent.update({task_type: tally.dead_lettered for task_type, tally in step.types.items()})
        for task_type, count in (+recent).items():
            # Those that were retried or purged since, or that only passed on a failure, need nobody.
            queue_types = self._state.find_queue_types("", task_type)
            if left := min(count, sum(each.counts[DEAD_LETTER] - each.propagated for each in queue_types)):
                text = f"{counted(left, 'task')} of type {task_type} failed for good"
                advice = f"in the last {DEAD_LETTER_MINUTES} min; see `tq-admin dead-letters`"
                yield alert("new_dead_letters", f"{text} {advice}", task_type)

    def _of_workers(self) -> Job[list[Alert]]:
        found: list[Alert] = []
        draining: set[str] = set()

        def add(sessions: list[Session]) -> None:
            for session in sessions:
                if session.is_draining or session.is_exiting:
                    draining.update(session.queues)
                presence = self._registry.presence(session.session_id)
                if presence is not None and (count := presence.heartbeat.abandoned):
                    text = f"worker {session.worker_id} has {counted(count, 'handler')} that did not stop"
                    found.append(alert("handlers_stuck", f"{text}; restart it", session.worker_id))

        def keep_served(sessions: list[Session]) -> None:
            for session in sessions:
                if not (session.is_draining or session.is_exiting):
                    draining.difference_update(session.queues)

        yield from visit(self._state.sessions.values(), add)
        if draining:
            yield from visit(self._state.sessions.values(), keep_served)
        for queue in draining:
            text = f"every worker of queue {queue} is draining, so none of its tasks can start"
            found.append(alert("queue_draining", text, queue))
        return found

    def _of_waits(self, now_ms: int) -> Job[list[Alert]]:
        """Find the alerts for tasks that wait too long. Tasks that no worker serves have their own alerts."""
        ages_ms: dict[str, int] = {}

        def add(queue_types: list[ReadyQueue]) -> None:
            for each in queue_types:
                if each.counts[PENDING] and each.groups:
                    age_ms = startable_age_ms(each, self._state.flow, now_ms)
                    ages_ms[each.queue] = max(ages_ms.get(each.queue, 0), age_ms)

        yield from visit(self._state.queue_types.values(), add)
        return [
            alert("tasks_waiting", f"a task of queue {queue} has lacked a free worker for {span(ms)}", queue)
            for queue, ms in ages_ms.items()
            if ms > OLD_MS
        ]
