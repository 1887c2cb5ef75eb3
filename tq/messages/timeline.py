"""Messages of a task's timeline."""

from typing import Annotated, NamedTuple

from tq.messages.requests import LEADER, LINEARIZABLE, LOCAL
from tq.model.bounds import Bounds, LongText, Since, Uuid


class GetTimeline(NamedTuple):
    """Get a task's runs, steps and waits in the order in which they began."""

    task_id: Uuid
    consistency: Annotated[int, Bounds(LOCAL, LINEARIZABLE)] = LEADER


class TimelineEvent(NamedTuple):
    """A period in a task's life, or a moment if it starts and ends at the same time.

    kind: `submitted`; `run`; a step's kind; a wait between runs (`queued`, `scheduled`, `blocked`, `backoff`,
    `snoozed` or `parked`); `ended`, which lasts until any manual retry; `retried`; `restarted`; or `omitted`,
    for the time whose events are no longer all kept.
    ended_ms: 0 while it lasts.
    outcome: a run's cause, `suspended` or `parked`, a step's status or `cancelled`, or a final status.
    name: a step's name, with its occurrence after the first.
    attempt, token, worker_id: those of a run. Runs that were suspended share their attempt with the next.
    due_ms: when a wait ends or times out; 0 for never.
    child_id: the task, chain or group of a call or compensation.
    error: one line.
    signal: the name of the signal that a select received.
    """

    kind: str
    started_ms: int
    ended_ms: int = 0
    outcome: str = ""
    name: str = ""
    attempt: int = 0
    token: int = 0
    worker_id: str = ""
    due_ms: int = 0
    child_id: Uuid | None = None
    error: LongText = ""
    signal: Annotated[str, Since(4)] = ""


class Timeline(NamedTuple):
    """The events in the life of a task.

    `omitted_steps` counts the oldest steps, which only `ListSteps` returns.
    """

    events: tuple[TimelineEvent, ...]
    omitted_steps: int = 0
