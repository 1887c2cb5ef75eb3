"""Reads the steps of a long task in slices before it is retried from one, so that no entry has to."""

from asyncio import AbstractEventLoop
from collections.abc import Callable

from tq.broker.machine.commands import RewindPlan
from tq.broker.machine.exhaustion import exhaustion_of
from tq.broker.machine.parking import is_parked
from tq.broker.machine.records import EndedRecord, LiveTask
from tq.broker.machine.state import MachineState
from tq.broker.machine.workflows.rewind_plans import Steps, changed_error, plan_rewind, revision_of
from tq.broker.machine.workflows.rows import Durable, owner_key
from tq.errors import TqError
from tq.messages import Retry
from tq.model.task import CANCELLED, DEAD_LETTER

SLICE_STEPS = 1_000
"""How many steps are read per event loop iteration. Up to this many, the machine reads them itself."""


class RewindPlanner:
    """Plans which steps one retry from a step discards, without blocking the event loop.

    `on_planned` gets None if the machine can plan or refuse the retry quickly itself.
    """

    def __init__(
        self,
        loop: AbstractEventLoop,
        state: MachineState,
        request: Retry,
        on_planned: Callable[[RewindPlan | TqError | None], None],
    ) -> None:
        self._loop = loop
        self._state = state
        self._request = request
        self._on_planned = on_planned
        self._steps: Steps = {}

    def start(self) -> None:
        found = self._find()
        if found is None or found[0].steps <= SLICE_STEPS or self._request.restart:
            self._on_planned(None)
        else:
            self._read_slice(found[1])

    def _read_slice(self, revision: tuple[int, ...]) -> None:
        found, stored, steps = self._find(), self._state.workflows.stored, self._steps
        if found is None or found[1] != revision:
            self._on_planned(changed_error(self._request.task_id))
            return
        owner = found[0]
        numbers = range(len(steps), owner.steps)[:SLICE_STEPS]
        steps.update({number: stored.step(owner.seq, number) for number in numbers})
        if len(numbers) == SLICE_STEPS:
            self._loop.call_soon(self._read_slice, revision)
            return
        plan = plan_rewind(stored, self._state.live_tasks, owner, steps, self._request.from_step)
        self._on_planned(plan if isinstance(plan, TqError) else plan._replace(revision=revision))

    def _find(self) -> tuple[Durable, tuple[int, ...]] | None:
        """Return the task's `Durable` row and the stamp of its steps, if it can be retried from a step."""
        state, task_id = self._state, self._request.task_id
        task = state.live_tasks.get(task_id) or state.archive.get(task_id)
        if task is None or not _is_stopped(task) or state.workflows.stored.read(owner_key(task.seq)) is None:
            return None
        owner = state.workflows.stored.owner(task.seq)
        if not isinstance(owner, Durable) or owner.is_discarding:
            return None
        return owner, revision_of(task, owner)


def _is_stopped(task: LiveTask | EndedRecord) -> bool:
    if isinstance(task, EndedRecord):
        return task.state in (DEAD_LETTER, CANCELLED)
    return (is_parked(task) and task.lease is None) or exhaustion_of(task) is not None
