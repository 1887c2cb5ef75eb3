"""Keeps tasks from held workers, and retries from workers that are failing.

A held worker gets only probes. A retry goes to a free worker with a better record than the chosen one's, and
a last attempt waits for such a worker. None of this runs for a queue type on which no worker is failing.
"""

from itertools import takewhile
from operator import itemgetter
from typing import TypeAlias

from tq.broker.machine.handlers.prefetch import is_near_crash_limit
from tq.broker.machine.outliers import rule
from tq.broker.machine.outliers.tracking import has_failed, has_outlasted, offering_sessions
from tq.broker.machine.ready_queue import ReadyQueue
from tq.broker.machine.records import STARTED, LiveTask
from tq.broker.machine.sessions import Session
from tq.broker.machine.state import MachineState
from tq.model.task import PENDING

PASSED_MAX = 64
"""The most tasks on their last attempt that the scheduler skips to find one for a failing worker.

The task that it finds tests whether that worker has recovered.
"""
USUAL_FAILURES_MAX = 2
"""The most failures in a row that count as normal when workers are ranked for a retry."""

_Rank: TypeAlias = tuple[int, int, bool]
"""A worker's rank for getting a retry, of which lower is better.

It is (failures that no running attempt has outlasted, failures, whether a worker on its host fails).
"""


class _Standings:
    """The sessions that may run one task type in one queue, ranked by their recent failures, best first."""

    def __init__(self, state: MachineState, queue_type: ReadyQueue) -> None:
        self._state = state
        self._queue_type = queue_type
        self._hosts = {state.sessions[each].host for each in state.outliers.failing[queue_type.number]}
        ranked = [
            ((self._rank_as_rival(each), each.session_id), each)
            for each in offering_sessions(state, queue_type)
            if not state.outliers.get(queue_type.number, each.session_id).is_held
        ]
        self._ranked = sorted(ranked, key=itemgetter(0))

    def rank(self, session: Session) -> _Rank:
        record = self._state.outliers.get(self._queue_type.number, session.session_id)
        failures = min(record.failures, rule.FAILURES_MIN)
        is_well = has_outlasted(self._state, session, self._queue_type, record)
        return 0 if is_well else failures, failures, session.host in self._hosts

    def _rank_as_rival(self, session: Session) -> _Rank:
        record = self._state.outliers.get(self._queue_type.number, session.session_id)
        usual = min(record.usual_failures, USUAL_FAILURES_MAX)
        return max(self.rank(session), (usual, usual, usual > 0))

    def find_better(self, session: Session, *, is_free: bool) -> Session | None:
        own, task_type = self.rank(session), self._queue_type.task_type
        for _, other in takewhile(lambda each: each[0][0] < own, self._ranked):
            if other.process != session.process and (not is_free or self._has_room(other, task_type)):
                return other
        return None

    def _has_room(self, session: Session, task_type: str) -> bool:
        return session.can_lease() and not session.is_full_of(task_type, self._state.live_tasks)


class Placement:
    """Tells the scheduler, during one log entry, which workers a task should avoid because they keep
    failing.
    """

    def __init__(self, state: MachineState) -> None:
        self._state = state
        self._table = state.outliers
        self._standings: dict[ReadyQueue, _Standings] = {}
        self._are_resent: dict[int, bool] = {}
        self._passed: list[LiveTask] = []

    def wake_groups(self) -> None:
        """Make the scheduler revisit the groups that serve a task type which some worker is failing.

        Whether they may have a task changes with time and with other groups.
        """
        for number in self._table.failing:
            queue_type = self._state.queue_types_by_number[number]
            if queue_type.counts[PENDING]:
                for group in queue_type.groups:
                    group.wake()

    def is_held(self, session: Session, task: LiveTask) -> bool:
        return task.policy.queue_type.number in self._table.held.get(session.session_id, ())

    def has_a_say(self, session: Session, task: LiveTask) -> bool:
        return self.is_held(session, task) or self._is_retry(task)

    def refuses(self, session: Session, task: LiveTask, mode: int) -> bool:
        """Whether a session must not get this task, because it is held for the type and no probe is due."""
        return self.is_held(session, task) and (mode != STARTED or not self._may_probe(session, task))

    def choose_session(self, session: Session, task: LiveTask) -> Session:
        """Return a free session with fewer failures if the task is a retry, or else the given one."""
        if self.is_held(session, task) or not self._is_retry(task):
            return session
        better = self._standings_of(task).find_better(session, is_free=True)
        return session if better is None or self._may_recover(session, better, task) else better

    def _may_recover(self, session: Session, better: Session, task: LiveTask) -> bool:
        """Whether a failing worker keeps a retry, because first attempts may be what fails everywhere.

        If the others got all the retries, it would never have a success, and so be held.
        """
        number = task.policy.queue_type.number
        record, other = (self._table.get(number, each.session_id) for each in (session, better))
        is_tested = record.has_failed_retry or record.retrier == rule.BY_SENDER
        return other.usual_failures > 0 and not (is_tested or self._may_be_last(task))

    def must_wait(self, session: Session, task: LiveTask) -> bool:
        """Whether this is a task's last retry, and a worker with a better record could run it."""
        if not (self._is_retry(task) and self._may_be_last(task)):
            return False
        return self._standings_of(task).find_better(session, is_free=False) is not None

    def pass_over(self, task: LiveTask) -> bool:
        """Take a chosen task out of its queue until `put_back`. Returns False if too many are out."""
        if len(self._passed) == PASSED_MAX:
            return False
        self._state.take_front(task)
        self._passed.append(task)
        return True

    def put_back(self) -> None:
        """Put the tasks from `pass_over` back in their queues. It wakes no group, or ticks would spin."""
        woken = self._state.woken
        count = len(woken)
        while self._passed:
            self._state.reinsert(self._passed.pop())
        while len(woken) > count:
            woken.pop().is_awake = False

    def note_lease(self, session: Session, task: LiveTask) -> None:
        if self.is_held(session, task):
            number = task.policy.queue_type.number
            record = self._table.get(number, session.session_id)
            self._table.put(number, session.session_id, record._replace(probe_id=task.task_id))

    def _may_probe(self, session: Session, task: LiveTask) -> bool:
        record = self._table.get(task.policy.queue_type.number, session.session_id)
        if record.probe_ms > self._state.clock_ms or record.probe_id in session.held:
            return False
        if record.retrier == rule.BY_SENDER:
            return not (_may_be_resent(task) or is_near_crash_limit(task, within=1))
        # A retry that fails as a probe must have two attempts left, since a healthy worker may fail one too.
        return record.retrier != rule.NEVER and not self._may_be_last(task, within=int(has_failed(task)))

    def _is_retry(self, task: LiveTask) -> bool:
        number = task.policy.queue_type.number
        if number not in self._table.failing or (task.extras is not None and task.extras.parking is not None):
            return False  # a parked task chooses its worker by code
        return has_failed(task) or self._is_resent(task)

    def _may_be_last(self, task: LiveTask, *, within: int = 0) -> bool:
        failures = task.counters.errors + task.counters.timeouts
        return failures + within >= task.policy.max_retries or is_near_crash_limit(task, within=1)

    def _is_resent(self, task: LiveTask) -> bool:
        if not _may_be_resent(task):
            return False
        number = task.policy.queue_type.number
        if number not in self._are_resent:
            records = self._table.records[number].values()
            self._are_resent[number] = any(each.retrier == rule.BY_SENDER for each in records)
        return self._are_resent[number]

    def _standings_of(self, task: LiveTask) -> _Standings:
        queue_type = task.policy.queue_type
        if queue_type not in self._standings:
            self._standings[queue_type] = _Standings(self._state, queue_type)
        return self._standings[queue_type]


def _may_be_resent(task: LiveTask) -> bool:
    """Whether a task may be a framework's retry of another.

    A framework that retries by sending a new task links it to the first in its metadata.
    """
    return task.extras is not None and task.extras.has_metadata
