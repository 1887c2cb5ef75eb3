"""Indexes the parked tasks. It all derives from their rows; `parking` and `exhaustion` have the rules."""

from typing import TypeAlias

from tq.broker.machine.records import LiveTask
from tq.broker.machine.sorted_set import SortedSet

Entry: TypeAlias = tuple[int, bytes]
"""A parked task, as (seq, task id)."""
BacklogKey: TypeAlias = tuple[int, tuple[str, ...]]
"""Identifies a group of parked tasks by queue and task type, and the code versions that cannot replay
them.
"""


class ListedTasks:
    """An index of some unfinished tasks, such as the parked ones, with a list and a count per task type."""

    __slots__ = ("counts", "listed")

    def __init__(self) -> None:
        self.listed: dict[int, SortedSet[Entry]] = {}
        self.counts: dict[int, int] = {}

    def add(self, task: LiveTask) -> None:
        """List a task that is not listed."""
        number = task.policy.queue_type.number
        if number not in self.listed:
            self.listed[number], self.counts[number] = SortedSet(), 0
        self.listed[number].add((task.seq, task.task_id))
        self.counts[number] += 1

    def remove(self, task: LiveTask) -> None:
        number = task.policy.queue_type.number
        self.listed[number].discard((task.seq, task.task_id))
        self.counts[number] -= 1
        if not self.counts[number]:
            del self.listed[number], self.counts[number]


class ParkedTasks(ListedTasks):
    """Lists the tasks that operators see as waiting for other code, and finds those that can resume.

    backlogs: the scheduled tasks that a worker of other code would get at once.
    resumable: the keys of all backlogs that have such a worker. It may hold others, which changes no choice.
    """

    __slots__ = ("backlogs", "resumable")

    def __init__(self) -> None:
        super().__init__()
        self.backlogs: dict[BacklogKey, SortedSet[Entry]] = {}
        self.resumable: dict[BacklogKey, None] = {}

    def join_backlog(self, task: LiveTask, codes: tuple[str, ...]) -> None:
        key = backlog_key(task, codes)
        if key not in self.backlogs:
            self.backlogs[key] = SortedSet()
        self.backlogs[key].add((task.seq, task.task_id))
        self.resumable[key] = None

    def leave_backlog(self, task: LiveTask, codes: tuple[str, ...]) -> None:
        """Remove a task from the parked tasks that wait for a worker with other code, if it is among them."""
        key = backlog_key(task, codes)
        if (backlog := self.backlogs.get(key)) is not None:
            backlog.discard((task.seq, task.task_id))
            if backlog.first() is None:
                del self.backlogs[key]
                self.resumable.pop(key, None)

    def review(self) -> None:
        """Check all parked tasks again for a worker that can resume them, after a session has changed."""
        self.resumable = dict.fromkeys(self.backlogs)


def backlog_key(task: LiveTask, codes: tuple[str, ...]) -> BacklogKey:
    return task.policy.queue_type.number, tuple(sorted(codes))
