"""Lists a task's steps as readers see them: without void rows, and as if a rewind had finished."""

from collections.abc import Iterator
from itertools import chain, islice

from tq.broker.machine.workflows.rows import Durable, Rewind, StepRecord, WorkflowRows
from tq.messages.workflows import DONE


def listed_steps(stored: WorkflowRows, owner: Durable, offset: int) -> Iterator[tuple[int, StepRecord]]:
    """Yield the steps from the one at `offset` in the list, each with the number of its row."""
    if owner.rewind is not None:
        total = owner.listed_steps
        return islice(_after_rewind(stored, owner, owner.rewind), min(offset, total), total)
    first, void = offset, frozenset(owner.void_steps)
    for number in owner.void_steps:
        first += number <= first
    return ((each, stored.step(owner.seq, each)) for each in range(first, owner.steps) if each not in void)


def _after_rewind(stored: WorkflowRows, owner: Durable, rewind: Rewind) -> Iterator[tuple[int, StepRecord]]:
    void = frozenset(each for each in owner.void_steps if each < rewind.first)
    gap_end = rewind.cursor if rewind.holes else 0
    for number in chain(range(gap_end - rewind.holes), range(gap_end, owner.steps)):
        step = stored.step(owner.seq, number)
        if rewind.is_returned(number, step):
            name = step.signal or step.name
            step = step._replace(name=name, state=DONE, error="", is_awaited=False, signal="", position=0)
        if number not in void and not rewind.is_removed(number, step):
            yield number, step
