"""Requests for finding tasks and comparing task types, and their replies."""

from __future__ import annotations

from typing import Annotated, NamedTuple, TypeAlias

from tq.bounds import Bounds, EpochMs, IntOrUnset, LongText, Since
from tq.messages.history import Minutes, failure_rate
from tq.messages.requests import StateFilter
from tq.task import NameOrEmpty, TaskView

SEARCH_CHARS_MAX = 255
SEARCH_TASKS_MAX = 100
"""Matches per page, which keeps a reply small."""

_SearchText: TypeAlias = Annotated[str, Bounds(0, SEARCH_CHARS_MAX)]


class SearchTasks(NamedTuple):
    """Scan for tasks that match every filter, newest first. A filter that is 0 or empty matches everything.

    One request does a bounded amount of work, so even an empty page need not be the last.

    text: part of the type, the arguments, the metadata or an error. Like the next two, it is literal and
    ignores case.
    task_type, argument: part of the type, and of the arguments.
    metadata: an exact `key` or `key=value`.
    since_ms, until_ms: created at or after the first, and before the second.
    cursor: `next_cursor` of the previous page.
    published: the exact `name` or `name=value` of a published value.
    """

    text: _SearchText = ""
    task_type: _SearchText = ""
    argument: _SearchText = ""
    metadata: _SearchText = ""
    state: StateFilter = 0
    queue: NameOrEmpty = ""
    since_ms: EpochMs = 0
    until_ms: EpochMs = 0
    limit: Annotated[int, Bounds(1, SEARCH_TASKS_MAX)] = 50
    cursor: int = 0
    published: Annotated[_SearchText, Since(7)] = ""


class GetTimings(NamedTuple):
    """Get the run times and error counts of each task type over the last `minutes`."""

    minutes: Minutes = 60


class SearchMatch(NamedTuple):
    """Where a search found its `text` in a task.

    field: `type`, `metadata`, `arguments` or `error`.
    excerpt: the text with some of its line.
    attempt: the number of the attempt whose error it is, otherwise 0.
    """

    field: str
    excerpt: LongText
    attempt: int = 0


class SearchPage(NamedTuple):
    """The matches among `scanned` tasks, with their arguments and without results and attempts.

    next_cursor: 0 once the scan is complete.
    matches: one for each task, if the request has a `text`.
    """

    tasks: tuple[TaskView, ...]
    scanned: int
    next_cursor: int
    matches: Annotated[tuple[SearchMatch, ...], Since(3)] = ()


class TypeTimings(NamedTuple):
    """The runs of one task type that ended in the window.

    failed: attempts that raised, timed out or lost their worker.
    total_ms: the time of all runs, including those that ended in a wait.
    mean_ms, p50_ms, p99_ms: without runs that were handed back or cancelled, or lost their process; -1 if
    there is no other. Percentiles are within 5 %.
    """

    task_type: str
    completed: int
    failed: int
    dead_lettered: int
    total_ms: int
    mean_ms: IntOrUnset
    p50_ms: IntOrUnset
    p99_ms: IntOrUnset

    @property
    def error_rate(self) -> float | None:
        """The fraction of attempts that failed, or None if there were none."""
        return failure_rate(self.completed, self.failed)


class Timings(NamedTuple):
    """Task types by total run time, largest first. window_ms: the time that the figures really cover."""

    types: tuple[TypeTimings, ...]
    window_ms: int
