"""JSON views use the documented field names and only JSON types."""

import json
from datetime import UTC, datetime, timedelta

from hypothesis import given
from hypothesis import strategies as st

from tests.support.json_schemas import conforming
from tq.json_views import cause_name, iso_timestamp
from tq.json_views.cluster import CLUSTER, HEALTH, WORKERS
from tq.json_views.stats import QUEUE_DEPTHS, STATS
from tq.json_views.tasks import ATTEMPT, PURGED, RETRY_POLICY, SUBMITTED_TASK, TASK, TASK_PAGE
from tq.json_views.values import INTEGER, SECONDS, TEXT
from tq.json_views.view import Field, View, array, or_null
from tq.messages import (
    Cluster,
    Health,
    Member,
    Purged,
    QueueStats,
    Stats,
    TaskPage,
    Workers,
    WorkerView,
)
from tq.model.options import VIEW_OPTIONS
from tq.model.retry import RetryPolicy
from tq.model.task import Attempt, Cause, Counters, TaskView

TASK_ID = bytes(range(16))
A_TASK = TaskView(
    task_id=TASK_ID,
    task_type="echo",
    queue="default",
    state=6,
    state_reason="completed",
    priority=150,
    created_ms=1_700_000_000_123,
    updated_ms=1_700_000_001_000,
    schedule_at_ms=0,
    timeout_ms=1_500,
    max_retries=3,
    retry_count=1,
    worker_id="",
    result=b"\xff\x00",
    attempts=(
        Attempt(1, "w", 7, 1_700_000_000_200, 1_700_000_000_300, Cause.TIMEOUT, "too slow"),
        Attempt(2, "w", 9, 5),
    ),
    counters=Counters(timeouts=1),
    progress=(500, "half"),
)
SOME_STATS = Stats(*range(17), queues=(QueueStats("q", 1, 2, 3, 4, 5, 6, 7, True, "why", ("t",)),))


def test_a_task_has_the_contracts_fields() -> None:
    assert set(TASK.encode(A_TASK)) >= {
        "task_id",
        "task_type",
        "queue",
        "status",
        "state_reason",
        "priority",
        "created_at",
        "updated_at",
        "schedule_at",
        "timeout_seconds",
        "max_retries",
        "retry_count",
        "worker_id",
        "result",
        "error",
        "attempts",
    }


def test_every_option_that_the_broker_reports_has_a_row() -> None:
    assert {option.field for option in VIEW_OPTIONS} <= {field.source or field.name for field in TASK.fields}


def test_a_tasks_values_are_iso_times_base64_and_seconds() -> None:
    document = TASK.encode(A_TASK)

    assert document["task_id"] == "00010203-0405-0607-0809-0a0b0c0d0e0f"
    assert document["status"] == "completed"
    assert document["created_at"] == "2023-11-14T22:13:20.123Z"
    assert document["result"] == "/wA="
    assert document["timeout_seconds"] == 1.5
    assert document["progress"] == {"fraction": 0.5, "text": "half"}


def test_missing_values_are_null() -> None:
    document = TASK.encode(A_TASK)
    assert [document[name] for name in ("schedule_at", "worker_id", "error", "payload", "unique_key")] == [
        None
    ] * 5


def test_an_attempt_says_how_it_ended_or_that_it_runs() -> None:
    first, second = (ATTEMPT.encode(attempt) for attempt in A_TASK.attempts)
    assert (first["outcome"], first["error"], first["fencing_token"]) == ("timeout", "too slow", 7)
    assert (second["outcome"], second["ended_at"]) == (None, None)


def test_a_cause_of_a_newer_broker_is_its_number() -> None:
    assert cause_name(99) == "99"


def test_stats_have_the_contracts_fields() -> None:
    document = STATS.encode(SOME_STATS)
    assert set(document) >= {
        "pending_count",
        "in_progress_count",
        "scheduled_count",
        "dead_letter_count",
        "completed_last_hour",
        "failed_last_hour",
        "worker_count",
        "avg_processing_time_ms",
        "oldest_pending_age_ms",
        "queue_depth_by_priority",
        "queues",
    }
    assert document["queue_depth_by_priority"] == {"high": 14, "normal": 15, "low": 16}
    assert "depth_high" not in document


def test_every_document_is_json() -> None:
    worker = WorkerView("w", TASK_ID, "h", 1, "0", "active", 4, ("q",), ("t",), (TASK_ID,), 5, 6, 7, 8)
    for document in (
        TASK.encode(A_TASK),
        TASK_PAGE.encode(TaskPage((A_TASK,), 1, 100, 0, 0)),
        STATS.encode(SOME_STATS),
        QUEUE_DEPTHS.encode(SOME_STATS),
        WORKERS.encode(Workers((worker,))),
        CLUSTER.encode(Cluster((Member("n", "a", "leader", 1, 2, 3),), "")),
        HEALTH.encode(Health("healthy", True, "", 1, 2, "strict")),
        PURGED.encode(Purged(1, False)),
        SUBMITTED_TASK.encode_values(task_id=TASK_ID, state=3, created_ms=1),
    ):
        assert json.loads(json.dumps(document)) == document


def test_a_page_names_the_next_one_only_when_there_is_one() -> None:
    assert TASK_PAGE.encode(TaskPage((), 0, 100, 0, 0))["next_cursor"] is None
    assert TASK_PAGE.encode(TaskPage((), 0, 100, 0, 7))["next_cursor"] == "7"


@given(st.integers(min_value=0, max_value=2**63))
def test_any_timestamp_can_be_formatted(ms: int) -> None:
    text = iso_timestamp(ms)
    assert text is None or (text.endswith("Z") and len(text) == 24)


@given(st.integers(min_value=1, max_value=253_402_300_799_999))
def test_a_timestamp_is_that_millisecond(ms: int) -> None:
    text = iso_timestamp(ms)
    assert text is not None
    since = datetime.fromisoformat(text) - datetime(1970, 1, 1, tzinfo=UTC)
    assert since // timedelta(milliseconds=1) == ms


def test_years_after_9999_are_null() -> None:
    assert iso_timestamp(253_402_300_799_999) == "9999-12-31T23:59:59.999Z"
    assert iso_timestamp(253_402_300_800_000) is None


def test_policy_is_shown_in_seconds() -> None:
    policy = RetryPolicy(3, 1_000, 1_500, 60_000, 50, (1_000, 2_500))
    assert RETRY_POLICY.encode(policy) == {
        "strategy": "custom",
        "base_seconds": 1,
        "factor": 1.5,
        "cap_seconds": 60,
        "jitter": 0.05,
        "delays_seconds": [1, 2.5],
    }


def test_one_row_gives_both_the_key_and_its_schema() -> None:
    part = View("Part", Field("errors", INTEGER))
    view = View(
        "Whole",
        Field("timeout", SECONDS, "timeout_ms", description="Per attempt."),
        Field("timeouts", INTEGER, "counters.timeouts"),
        Field("worker_id", or_null(TEXT)),
        Field("parts", array(part), lambda task: [task.counters]),
        Field("unique_key", TEXT, default="", only_if="unique_key"),
    )
    expected = {"timeout": 1.5, "timeouts": 1, "worker_id": None, "parts": [{"errors": 0}]}

    assert conforming(view, view.encode(A_TASK)) == expected
    assert conforming(view, view.encode(A_TASK._replace(unique_key="k"))) == expected | {"unique_key": "k"}
    assert view.definitions["Whole"]["required"] == list(expected)
    assert view.definitions["Whole"]["properties"]["timeout"]["description"] == "Per attempt."
