"""Matches the threads of a worker's `faulthandler` dump to its tasks, and decides who caused a crash."""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from tq.app.interpreter.asyncio_internals import Frame
from tq.messages import Delivery, SettleItem
from tq.model.ids import to_text
from tq.model.task import Cause
from tq.worker.diagnostics.crash_file import CrashFile, Dump
from tq.worker.diagnostics.stacks import format_stack


class Snapshot(NamedTuple):
    """The stacks of a worker's threads at one moment, with what is needed to match them to tasks.

    task_ids: by thread identifier, for the threads that run one task at a time.
    handlers: the file, function name and task type of each handler.
    """

    dump: Dump
    task_ids: Mapping[int, bytes]
    handlers: Sequence[Sequence[str]]

    @classmethod
    def read(cls, file: CrashFile | None, settings: Mapping[str, Any]) -> Snapshot:
        if file is None:
            return cls(Dump(0, {}, None), {}, ())
        return cls(file.read_dump(), file.read_threads(), settings["handlers"])

    def tasks_on(self, ident: int, leases: Sequence[Delivery], batch_types: frozenset[str]) -> list[Delivery]:
        """Return the tasks that a thread may be running. An event loop's frames give only the task type."""
        if ident in self.task_ids:
            found = [task for task in leases if task.task_id == self.task_ids[ident]]
            if not found or found[0].task_type not in batch_types:
                return found
            types = {found[0].task_type}
        else:
            types = set()
        types |= self._types_in(self.dump.threads[ident])
        return [task for task in leases if task.task_type in types and not task.is_prefetched]

    def stacks(self, leases: Sequence[Delivery], batch_types: frozenset[str]) -> dict[bytes, str]:
        """Return the stack of each task whose thread is known."""
        stacks: dict[bytes, str] = {}
        for ident, frames in self.dump.threads.items():
            tasks = self.tasks_on(ident, leases, batch_types)
            if len(tasks) == 1 or (tasks and tasks[0].task_type in batch_types):
                stacks |= dict.fromkeys([task.task_id for task in tasks], format_stack(frames))
        return stacks

    def _types_in(self, frames: Sequence[Frame]) -> set[str]:
        """Find the task type in a thread's frames.

        The outermost handler counts, since one may call another.
        """
        for frame in frames:
            if types := {name for *place, name in self.handlers if place == [frame.path, frame.function]}:
                return types
        return set()


def blame(
    snapshot: Snapshot, how: str, leases: Sequence[Delivery], batch_types: frozenset[str]
) -> list[SettleItem]:
    """Return the outcome of each task that had started. `how` completes "the worker process ...".

    The crash counts against every task that may have caused it, and against no other.
    """
    dump, summary = snapshot.dump, f"the worker process {how}"
    stack = format_stack(dump.current_frames) if dump.signal else ""
    started = [task for task in leases if not task.is_prefetched]
    culprits = []
    if stack and dump.current is not None:
        culprits = snapshot.tasks_on(dump.current, leases, batch_types)
    if not culprits:
        stacks = snapshot.stacks(leases, batch_types) if dump.signal else {}
        others = f"It was one of {len(started)} tasks in the process, and any of them may be the cause."
        if stack:
            stacks, others = (
                dict.fromkeys([task.task_id for task in started], stack),
                f"{others} The thread that crashed:",
            )
        note = others if len(started) > 1 else "It was the only task in the process."
        return [_crashed(task, len(started), summary, note, stacks.get(task.task_id, "")) for task in started]
    if len(culprits) == 1:
        note, culprit = "This task caused the crash.", f"task {to_text(culprits[0].task_id)}"
    else:
        note, culprit = f"One of {len(culprits)} running tasks of this type caused the crash.", "a task"
    beside = (
        f"it ran beside {culprit} of type {culprits[0].task_type}, which crashed the worker;"
        f" this uses no retry\n\nThe worker process {how}."
    )
    blamed = {task.task_id for task in culprits}
    return [_crashed(task, len(culprits), summary, note, stack) for task in culprits] + [
        SettleItem(task.task_id, task.token, Cause.RELEASED, error=beside, delay_ms=0)
        for task in started
        if task.task_id not in blamed
    ]


def _crashed(task: Delivery, suspects: int, *paragraphs: str) -> SettleItem:
    """Return the result of a task that may have crashed the worker.

    If an isolated task was one of several suspects, this is not counted as its crash (`machine.isolation`).
    """
    cause = Cause.LEASE_LOST if suspects > 1 and task.is_isolated else Cause.CRASH
    return SettleItem(task.task_id, task.token, cause, error="\n\n".join(filter(None, paragraphs)))
