"""The views that only the REST API uses. `tq.json_views` has those it shares with `tq-admin`."""

import inspect
from operator import attrgetter
from types import SimpleNamespace

from tq.broker.auth.permissions import Permission
from tq.errors import Outcome
from tq.json_views.values import BOOLEAN, ID, TEXT, TIME, one_of
from tq.json_views.view import Field, JsonType, View, array, itself, or_null, reference
from tq.messages import PauseQueue, ResumeQueue, SetLimit

_PERMISSION = JsonType(
    reference("Permission"),
    attrgetter("value"),
    {
        "Permission": {
            "description": inspect.getdoc(Permission),
            "title": "Permission",
            **one_of(permission.value for permission in Permission).schema,
        }
    },
)

ERROR = View[SimpleNamespace](
    "ErrorBody",
    Field("error", TEXT),
    Field("code", TEXT),
    Field(
        "outcome",
        one_of(map(str, Outcome), str),
        description="rejected: not applied; fix the request. unavailable: not applied; retry. "
        "unknown: possibly applied; retry with the same task_id.",
    ),
    Field("timestamp", TIME, "now_ms"),
    Field(
        "task_ids",
        array(TEXT),
        description="For a submit with an unknown outcome: the task ids, in order.",
        default=None,
        only_if="task_ids",
    ),
    description="The body of every error. `outcome` says whether to retry.",
)
ME = View[SimpleNamespace](
    "Me",
    Field("name", TEXT),
    Field("permissions", array(_PERMISSION)),
    Field("keys_on", BOOLEAN),
    Field("version", TEXT),
    Field("node_id", TEXT),
    Field("namespace", TEXT, description="The namespace of this request."),
    Field("key_namespace", or_null(TEXT), description="The key's setting: a name, or `*` for all."),
    Field("user", or_null(TEXT), description="The person that a proxy signed in, whose rule then applies."),
    description="The caller. `keys_on` is true if authentication is enabled.",
)
PROBE = View[str]("Alive", Field("status", TEXT, itself))
QUEUE_PAUSED = View[PauseQueue | ResumeQueue](
    "QueuePaused",
    Field("queue", TEXT),
    Field("paused", BOOLEAN, lambda request: isinstance(request, PauseQueue)),
)
TYPE_PAUSED = View[SetLimit]("TypePaused", Field("task_type", TEXT, "name"), Field("paused", BOOLEAN))
WORKER_DRAINED = View[SimpleNamespace](
    "WorkerDrained",
    Field("worker", TEXT, "request.worker"),
    Field("sessions", array(ID), "reply.session_ids"),
    Field("status", JsonType({"const": "draining", "type": "string"}), lambda _: "draining"),
)
SCHEDULE_DELETED = View[SimpleNamespace](
    "DeletedSchedule",
    Field("name", TEXT, "request.name"),
    Field("existed", BOOLEAN, "reply.existed"),
)
