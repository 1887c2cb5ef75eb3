"""Submits a large batch of tasks with flow control over several entries. Leader only.

Such a task takes about ten times as long to apply as a plain one, so 10,000 in one entry would cause an
election. The batch is still accepted by one command. Its parts follow it directly, so nothing overtakes them.
"""

from tq.broker.backend import ReplyCallback
from tq.broker.engine.commit.group_commit import ENTRY_TASKS_MAX
from tq.broker.engine.commit.proposer import Proposer
from tq.broker.engine.component import Component
from tq.broker.machine.commands import AddStagedTasks, StagedPart, StageTasks
from tq.broker.machine.state import MachineState
from tq.errors import OutcomeUnknown, TqError
from tq.messages import Reply, Submitted
from tq.model.ids import new_id
from tq.model.task import TaskSpec

KEYED_TASKS_MAX = 500
"""The most tasks with flow control that one log entry submits."""
KEYED_WEIGHT = ENTRY_TASKS_MAX // KEYED_TASKS_MAX


class BatchStager(Component):
    def __init__(self, state: MachineState, proposer: Proposer) -> None:
        self._state = state
        self._proposer = proposer
        self._proposed: set[str] = set()

    def submit(self, tasks: tuple[TaskSpec, ...], size: int, on_reply: ReplyCallback) -> None:
        """Submit a batch in parts. `size` is the payload bytes of the tasks."""
        batch = new_id().hex()
        starts = range(0, len(tasks), KEYED_TASKS_MAX)
        parts = tuple(StagedPart(f"{batch}/{at:05}", tasks[at : at + KEYED_TASKS_MAX]) for at in starts)
        replies: list[Reply | TqError] = []

        def collect(reply: Reply | TqError) -> None:
            replies.append(reply)
            if len(replies) > len(parts):
                on_reply(_combine(replies[0], replies[1:]))

        self._proposer.add(StageTasks(parts), collect, tasks=max(len(tasks), ENTRY_TASKS_MAX), size=size)
        for part in parts:
            self._propose(part.name, len(part.tasks), collect)

    def on_elected(self) -> None:
        self.sweep()

    def sweep(self) -> None:
        """Finish the batches that an earlier leader, or a failed proposal, left incomplete."""
        for name in sorted(self._state.staged.keys() - self._proposed):
            self._propose(name, KEYED_TASKS_MAX, lambda _: None)

    def _propose(self, name: str, count: int, on_reply: ReplyCallback) -> None:
        def on_added(reply: Reply | TqError) -> None:
            self._proposed.discard(name)
            on_reply(reply)

        self._proposed.add(name)
        self._proposer.add(AddStagedTasks(name), on_added, tasks=KEYED_WEIGHT * count, new=count)


def _combine(staged: Reply | TqError, parts: list[Reply | TqError]) -> Submitted | TqError:
    if isinstance(staged, TqError):
        return staged
    added = [part for part in parts if isinstance(part, Submitted)]
    if len(added) < len(parts):
        return OutcomeUnknown("the batch was accepted, but its tasks are still being created; send it again")
    existing = [
        each._replace(position=number * KEYED_TASKS_MAX + each.position)
        for number, part in enumerate(added)
        for each in part.existing
    ]
    return Submitted(added[0].created_ms, b"".join([part.states for part in added]), tuple(existing))
