"""Splitting of task lists into Submit and Import requests that fit the protocol's limits."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from operator import attrgetter

from tq.client.task import Task
from tq.errors import BadRequest, Outcome, PayloadTooLarge, TqError
from tq.messages import Existing, Import, Submit, Submitted
from tq.model import ids
from tq.model.limits import BATCH_DEPENDENCIES_MAX, BATCH_ITEMS_MAX, CHANGE_TASKS_MAX, FRAME_BYTES_MAX
from tq.model.task import EndedTask, TaskSpec
from tq.protocol.validate import check_request

SUBMIT_BYTES_MAX = FRAME_BYTES_MAX // 2
"""Target size of a Submit, unless one task is larger. Half a frame leaves a margin for brokers with a lower
limit and still holds 8,000 tasks of 1 KB.
"""
type RandomBytes = Callable[[int], bytes]

_FIELDS_BYTES_MAX = 256
"""Upper bound on the encoded size of a task's fixed-size fields."""
_DEPENDENCY_BYTES = 18
_ID_OF = attrgetter("task_id")


def to_specs(tasks: Iterable[Task | TaskSpec], now_ms: int, random_bytes: RandomBytes) -> list[TaskSpec]:
    """Convert tasks to TaskSpecs with ids. Raises BadRequest for a non-task."""
    listed = list(tasks)
    fresh: list[bytes] = []
    specs = []
    for position, task in enumerate(listed):
        if type(task) is Task:
            fresh = fresh or ids.new_ids(len(listed), now_ms, random_bytes)
            specs.append(task.spec_with(fresh[position]))
        elif isinstance(task, TaskSpec) and len(task.task_id) == ids.ID_BYTES:
            specs.append(task)
        else:
            raise BadRequest(f"tasks[{position}] is a {type(task).__name__}; expected a Task")
    return specs


def chunk_submits(specs: list[TaskSpec]) -> Iterator[Submit]:
    """Requests of at most BATCH_ITEMS_MAX tasks and SUBMIT_BYTES_MAX bytes, in the order given."""
    if len(specs) == 1:
        return iter((Submit((specs[0],)),))
    return (
        Submit(part)
        for some in _split_by_dependencies(specs)
        for part in _chunks(some, packed_bytes_max, BATCH_ITEMS_MAX)
    )


def _split_by_dependencies(specs: list[TaskSpec]) -> Iterator[list[TaskSpec]]:
    """Split the list so that no chunk has more than BATCH_DEPENDENCIES_MAX dependencies."""
    start, count = 0, 0
    for at, spec in enumerate(specs):
        if spec.dependencies:
            count += len(spec.dependencies)
            if count > BATCH_DEPENDENCIES_MAX:
                yield specs[start:at]
                start, count = at, len(spec.dependencies)
    yield specs[start:]


def chunk_imports(tasks: Sequence[EndedTask]) -> Iterator[Import]:
    """Requests of at most CHANGE_TASKS_MAX tasks and SUBMIT_BYTES_MAX bytes, in the order given."""
    return (Import(part) for part in _chunks(tasks, _ended_bytes_max, CHANGE_TASKS_MAX))


def _chunks[Item](
    tasks: Sequence[Item], bytes_max_of: Callable[[Item], int], tasks_max: int
) -> Iterator[tuple[Item, ...]]:
    """Split by count and size. An oversized task gets its own chunk."""
    start, size = 0, 0
    for at, task in enumerate(tasks):
        task_bytes = bytes_max_of(task)
        if at > start and (at - start == tasks_max or size + task_bytes > SUBMIT_BYTES_MAX):
            yield tuple(tasks[start:at])
            start, size = at, 0
        size += task_bytes
    if start < len(tasks):
        yield tuple(tasks[start:])


def packed_bytes_max(spec: TaskSpec) -> int:
    """Return an upper bound on the encoded size, at 4 bytes per character."""
    size = _FIELDS_BYTES_MAX + len(spec.payload) + 4 * (len(spec.task_type) + len(spec.queue))
    if spec.flow is not None:
        size += _row_bytes_max(spec.flow)
    if spec.unique_key or spec.dependencies or spec.metadata or spec.retry:
        size += 4 * len(spec.unique_key) + _DEPENDENCY_BYTES * len(spec.dependencies)
        size += _extras_bytes_max(spec)
    return size


def _ended_bytes_max(task: EndedTask) -> int:
    texts = len(task.error) + len(task.task_type) + len(task.queue) + len(task.worker_id)
    size = _FIELDS_BYTES_MAX + len(task.payload) + len(task.result) + 4 * texts
    return size + _extras_bytes_max(task)


def _extras_bytes_max(task: TaskSpec | EndedTask) -> int:
    """Return an upper bound on the encoded size of a task's metadata and retry policy."""
    size = sum(10 + 4 * (len(name) + len(value)) for name, value in task.metadata.items())
    return size + (10 * (8 + len(task.retry.delays_ms)) if task.retry else 0)


def submitted_ids(
    submit: Submit, submitted: Submitted, offset: int = 0, duplicates: list[Existing] | None = None
) -> list[str]:
    """Return the task ids in order. A deduplicated task gets the id of the existing one.

    duplicates: receives those tasks, with positions that count the `offset` tasks of earlier requests.
    """
    if duplicates is not None:
        duplicates += [each._replace(position=offset + each.position) for each in submitted.existing]
    texts = list(map(ids.to_text, map(_ID_OF, submit.tasks)))
    for existing in submitted.existing:
        texts[existing.position] = ids.to_text(existing.task_id)
    return texts


def submit_error(error: TqError, submit: Submit, accepted_count: int, total: int) -> TqError:
    """Copy an error, adding which tasks were accepted, rejected and not sent."""
    if total == 1:
        what = f"task {ids.to_text(submit.tasks[0].task_id)}"
        outcome_text = "may have been accepted" if error.outcome is Outcome.UNKNOWN else "was not accepted"
    else:
        last = accepted_count + len(submit.tasks) - 1
        what = f"tasks [{accepted_count}] to [{last}]"
        if error.outcome is Outcome.UNKNOWN:
            outcome_text = "may have been accepted, all or none of them"
        else:
            outcome_text = "were not accepted"
        outcome_text += f"; the {accepted_count} before them were" if accepted_count else ""
        outcome_text += f"; the {total - last - 1} after them were not sent" if last + 1 < total else ""
    text = f"{what} {outcome_text}: {error.text}"
    return type(error)(text, retry_after_ms=error.retry_after_ms, leader=error.leader)


def validation_problem(task: TaskSpec | EndedTask) -> str:
    """Describe why a broker would reject the task, or return an empty string.

    Use it to keep one invalid task from failing an atomic batch.
    """
    try:
        check_request(Submit((task,)) if isinstance(task, TaskSpec) else Import((task,)))
    except (BadRequest, PayloadTooLarge) as error:
        return error.text.replace("tasks[0].", "")
    return ""


def _row_bytes_max(value: object) -> int:
    if isinstance(value, tuple):
        return 3 + sum(map(_row_bytes_max, value))
    return 4 * len(value) + 3 if isinstance(value, str) else 9
