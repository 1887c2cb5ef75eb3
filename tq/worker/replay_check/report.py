"""Counts the outcomes of a check, and writes them for a terminal."""

import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field

from tq.app.steps.deploys.checker import Listed
from tq.app.values.exceptions import summary
from tq.messages import Delivery
from tq.model import ids

EXAMPLES_MAX = 3
CAUSES_MAX = 20
"""Causes that are listed for one task type."""
_VARIABLE = re.compile(r"[0-9a-f]{8}-[0-9a-f-]{27}|\d+")
"""The ids and numbers in the names of steps, which differ from task to task."""


@dataclass
class _Cause:
    """One reason for which the checked code would park tasks.

    is_named_alike: its step has the same name in every task and loop iteration.
    """

    first: Listed
    count: int = 0
    examples: list[str] = field(default_factory=list)
    is_named_alike: bool = True

    @property
    def text(self) -> str:
        """The reason to print, with a `ctx.renamed` call that fits every affected task."""
        reason, _, subject, earlier = self.first
        if self.is_named_alike:
            return reason
        own = f"ctx.renamed({earlier or subject!r}, to={subject!r}) before it"
        old, meaning = ("old", " and `old` its earlier one") if earlier else ("name", "")
        return reason.replace(
            own, f"ctx.renamed({old}, to=name) before it, where `name` is its name{meaning}"
        )


def _cause_key(mismatch: Listed) -> str:
    text = mismatch.reason
    for name in filter(None, (mismatch.subject, mismatch.earlier)) if mismatch.line else ():
        text = text.replace(repr(name), "")
    return f"{mismatch.line} {_VARIABLE.sub('', text)}"


class Report:
    def __init__(self) -> None:
        self._checked: Counter[str] = Counter()
        self._parked: Counter[str] = Counter()
        self._causes: dict[str, dict[str, _Cause]] = {}
        self._key_of_reason: dict[tuple[str, str], str] = {}
        """Each cause's key, by its task type and first reason. Another line may give the same reason."""
        self._first_warning: dict[str, str] = {}
        self._stopped_early: Counter[str] = Counter()
        self._first_early_stop: dict[str, str] = {}
        self._warnings: list[str] = []

    @property
    def mismatches(self) -> int:
        return self._parked.total()

    def add(self, task: Delivery, mismatches: Sequence[Listed]) -> None:
        self._checked[task.task_type] += 1
        self._parked[task.task_type] += bool(mismatches)
        counted: set[str] = set()
        for mismatch in mismatches:
            key = self._key_of_reason.get((task.task_type, mismatch.reason)) or _cause_key(mismatch)
            cause = self._causes.setdefault(task.task_type, {}).setdefault(key, _Cause(mismatch))
            self._key_of_reason[task.task_type, cause.first.reason] = key
            cause.is_named_alike &= mismatch.subject == cause.first.subject
            if key not in counted:
                counted.add(key)
                cause.count += 1
                if len(cause.examples) < EXAMPLES_MAX:
                    cause.examples.append(ids.to_text(task.task_id))

    def note_warning(self, task: Delivery, warning: str) -> None:
        """Record a replay's warning. Only the first of each task type is shown."""
        self._first_warning.setdefault(
            task.task_type,
            f'  note: with replay="lenient", {ids.to_text(task.task_id)} goes on: {_printable(warning)}',
        )

    def note_early_stop(self, task: Delivery, step: str) -> None:
        """Count separately a task whose check found no mismatch, but stopped before its last saved step."""
        self._stopped_early[task.task_type] += 1
        self._first_early_stop.setdefault(
            task.task_type,
            f"  note: the check of {ids.to_text(task.task_id)} stopped at {summary(step)}, which it may not"
            " call, before it had replayed every saved step. A worker may still park such a task.",
        )

    def note_unknown_type(self, task_type: str, queue: str) -> None:
        self._warnings.append(
            f"warning: {summary(task_type)} has unfinished tasks with saved steps in the queue"
            f" {summary(queue)!r}, but this App has no such task. If you renamed or moved it, keep its old"
            " name in aliases=."
        )

    def lines(self) -> list[str]:
        lines = []
        for task_type in sorted(self._checked):
            causes = sorted(self._causes.get(task_type, {}).values(), key=lambda cause: -cause.count)
            outcome = self._outcome(task_type, failed=self._parked[task_type])
            lines.append(f"{summary(task_type)}: {outcome}")
            for cause in causes[:CAUSES_MAX]:
                lines += [
                    f"  {cause.count:>5,}  {_printable(cause.text)}",
                    f"{'':9}{', '.join(cause.examples)}",
                ]
            if len(causes) > CAUSES_MAX:
                lines.append(f"{'':9}and {len(causes) - CAUSES_MAX:,} more causes")
            if task_type in self._first_warning:
                lines.append(self._first_warning[task_type])
            if task_type in self._first_early_stop:
                lines.append(self._first_early_stop[task_type])
        lines += self._warnings
        return [*lines, "", self._conclusion()] if lines else [self._conclusion()]

    def _outcome(self, task_type: str, failed: int) -> str:
        checked, stopped = self._checked[task_type], self._stopped_early[task_type]
        outcome = f"{failed:,} of {checked:,} would be parked" if failed else f"{checked - stopped:,} fit"
        return f"{outcome}, {stopped:,} checked only in part" if stopped else outcome

    def _conclusion(self) -> str:
        checked = self._checked.total()
        if self.mismatches:
            return f"This code does not fit {self.mismatches:,} of {checked:,} tasks."
        if not checked:
            return "No unfinished task of this App has saved steps."
        if stopped := self._stopped_early.total():
            return f"No mismatch was found, but {stopped:,} of {checked:,} tasks were checked only in part."
        return (
            f"This code fits {'the 1 task' if checked == 1 else f'all {checked:,} tasks'} that it replayed."
        )


def _printable(text: str) -> str:
    """Make a reason safe to print.

    A reason may quote a task's error. It is not shortened, because it ends with the remedy.
    """
    return "".join(letter if letter.isprintable() else " " for letter in text)
