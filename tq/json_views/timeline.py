"""Views of a task's timeline."""

from tq.json_views.values import ID, INTEGER, TEXT, TIME
from tq.json_views.view import Field, View, array, or_null
from tq.messages import Timeline, TimelineEvent

TIMELINE_EVENT = View[TimelineEvent](
    "TimelineEventShown",
    Field("kind", TEXT),
    Field("started_at", or_null(TIME), "started_ms"),
    Field("ended_at", or_null(TIME), "ended_ms"),
    Field("outcome", or_null(TEXT)),
    Field("name", or_null(TEXT)),
    Field("attempt", or_null(INTEGER)),
    Field("fencing_token", or_null(INTEGER), "token"),
    Field("worker_id", or_null(TEXT)),
    Field("due_at", or_null(TIME), "due_ms"),
    Field("child_id", or_null(ID)),
    Field("error", or_null(TEXT)),
    Field("signal", or_null(TEXT)),
    description="A run, step, wait or moment. `ended_at` is null while it lasts.\n\n"
    "`kind` is `submitted`, `run`, a step's kind, `queued`, `scheduled`, `blocked`, `backoff`, `snoozed`, "
    "`ended`, `retried`, `restarted` or `omitted`. Later releases may add kinds. "
    "`signal` is the one that a select received.",
)
TIMELINE = View[Timeline](
    "TimelineShown",
    Field("events", array(TIMELINE_EVENT)),
    Field("omitted_steps", INTEGER),
    description="`events` are in the order in which they began. `omitted_steps` counts the oldest steps.",
)
