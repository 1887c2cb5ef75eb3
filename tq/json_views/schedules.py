"""Views of schedules."""

from tq.json_views.values import BOOLEAN, ID, INTEGER, SECONDS, STATUS, TEXT, TIME, one_of
from tq.json_views.view import Field, View, array, or_null
from tq.messages import SchedulePage, ScheduleRun, ScheduleView

RUN = View[ScheduleRun](
    "ScheduleRunShown",
    Field("task_id", ID),
    Field("due_at", TIME, "due_ms"),
    Field("status", or_null(STATUS), "state"),
    description="`status` is null if the task has been deleted.",
)
SCHEDULE = View[ScheduleView](
    "ScheduleShown",
    Field("name", TEXT),
    Field("task_type", TEXT),
    Field("queue", TEXT),
    Field("workflow", or_null(TEXT)),
    Field("cron", or_null(TEXT)),
    Field("tz", TEXT),
    Field("every_seconds", or_null(SECONDS), "every_ms"),
    Field("overlap", one_of(("allow", "skip"))),
    Field("missed", one_of(("once", "skip", "all"))),
    Field("paused", BOOLEAN),
    Field("declared", BOOLEAN),
    Field("next_run_at", or_null(TIME), "next_run_ms"),
    Field("last_run_at", or_null(TIME), lambda schedule: schedule.runs[0].due_ms if schedule.runs else 0),
    Field("runs", array(RUN)),
    description="`runs` are the latest five, newest first. A `declared` schedule comes from a worker's code."
    " `workflow` outlines a scheduled chain or group.",
)
SCHEDULE_PAGE = View[SchedulePage](
    "ScheduleList",
    Field("schedules", array(SCHEDULE)),
    Field("total", INTEGER),
    Field("next_start", or_null(TEXT)),
)
