"""Commands that migrate a StackDuck deployment into a broker and check its consistency.

The stores are read by `tq.broker.stackduck.backend.inspection` in a subprocess.
"""

from __future__ import annotations

import base64
import json
import os
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import islice
from typing import TYPE_CHECKING, Annotated, Any

import typer

from tq import messages
from tq.admin.commands import Command
from tq.admin.output import humanize
from tq.admin.output.model import KeyValues, Part, TextBlock
from tq.admin.output.printer import Result, show
from tq.admin.output.progress import progress
from tq.admin.output.tables import REFUSED_SHOWN_MAX, refused_jobs
from tq.admin.session import call, connected_for_write, failure, has_task, options_of, reject_watch
from tq.errors import BadRequest
from tq.installation import install_extra
from tq.model import ids
from tq.model.retry import EXPONENTIAL, RetryPolicy
from tq.model.task import CANCELLED, COMPLETED, DEAD_LETTER, METADATA_BYTES_MAX, EndedTask, TaskSpec

if TYPE_CHECKING:
    from tq.client.sync.client import Client

PROGRAM = (sys.executable, "-m", "tq.broker.stackduck.backend.inspection")
BATCH_MAX = 200
QUEUE = "stackduck"
LEASE_MS = 1_800_000
ERROR, DELAY = "stackduck.error", "stackduck.delay"
DEFAULT_DELAY_S = 30
DELAY_MS_MAX = 3_600_000
WAITING, IDLE = "waiting", "idle"
STATE_OF_KIND = {"dead": DEAD_LETTER, "completed": COMPLETED, "cancelled": CANCELLED}
COUNT_DESCRIPTIONS = {
    "queue": "waiting jobs",
    "running": "running jobs; they will run again",
    "orphan_rows": "waiting PostgreSQL rows that are in no Redis queue",
    "redis_only": "jobs without a PostgreSQL row",
    "dead_letters": "dead letters",
    "history": "completed or cancelled jobs",
    "unreadable": "Redis members that are not valid jobs; skipped",
    "refused": "jobs that cannot be converted to tasks; skipped",
    "moved": "jobs copied by this run",
    "already_there": "jobs that the broker already had",
}
MANUAL_FINDINGS = ("misused_keys", "rows_nobody_runs", "payloads_stackduck_cannot_read")
"""Findings that a broker does not repair."""
RedisUrl = Annotated[
    str,
    typer.Option("--redis-url", envvar="TQ_STACKDUCK_REDIS_URL", metavar="URL", help="StackDuck's Redis."),
]
DatabaseUrl = Annotated[
    str,
    typer.Option(
        "--database-url", envvar="TQ_STACKDUCK_DATABASE_URL", metavar="URL", help="StackDuck's PostgreSQL."
    ),
]


def adopt(
    context: typer.Context,
    redis_url: RedisUrl,
    database_url: DatabaseUrl,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only count the jobs.")] = False,
) -> None:
    """Copy a deployment's jobs into the broker.

    Jobs keep their ids. Stop the StackDuck servers first; their stores are only read. The command is
    idempotent, so it is safe to interrupt and repeat. Finished jobs keep their timestamps and their result or
    error, and the broker's retention applies to them.
    """
    options = options_of(context)
    counts: Counter[str] = Counter()
    with connected_for_write(options) as client, progress("adopting", None) as advance:
        adopter = Adopter(client, counts, is_dry=dry_run)
        jobs = _inspect("read", redis_url, database_url, counts)
        while batch := list(islice(jobs, BATCH_MAX)):
            adopter.adopt_batch(batch)
            advance(len(batch))
    shown = {name: counts[name] for name in COUNT_DESCRIPTIONS}
    facts = [
        (name, f"{humanize.number(shown[name]):>8}  {meaning}")
        for name, meaning in COUNT_DESCRIPTIONS.items()
    ]
    parts: list[Part] = [KeyValues(facts)]
    if dry_run:
        parts.insert(0, TextBlock("nothing was changed", ""))
    parts += refused_jobs(adopter.refused)
    show(Result({"dry_run": dry_run, **shown, "refused_jobs": adopter.refused}, parts), options)


def check(context: typer.Context, redis_url: RedisUrl, database_url: DatabaseUrl) -> None:
    """Compare StackDuck's Redis with its PostgreSQL.

    Lists the inconsistencies, and exits with 1 if there are any.
    """
    options = options_of(context)
    reject_watch(options)
    counts: Counter[str] = Counter()
    document: dict[str, Any] = {}
    for line in _inspect("check", redis_url, database_url, counts):
        document = line
    findings: dict[str, list[str]] = document.get("findings", {})
    named = [f"{name.replace('_', ' ')}: {job_id}" for name, found in findings.items() for job_id in found]
    named += [f"unreadable: {text}" for text in document.get("unreadable", [])]
    facts = [(name.replace("_", " "), humanize.number(number)) for name, number in counts.items()]
    shown = {**counts, "findings": findings, "unreadable_members": document.get("unreadable", [])}
    found = [TextBlock("\n".join(named), "findings")] if named else []
    show(Result(shown, [KeyValues(facts), *found]), options)
    if named:
        left = sum(len(findings[name]) for name in MANUAL_FINDINGS)
        text = f"findings: {len(named)}"
        if len(named) > left:
            text += f"; repaired automatically by a broker on these stores: {len(named) - left}"
        if left:
            text += f"; to repair manually: {left}"
            text += " (rename or delete the keys, set the rows to Queued, fix the payloads)"
        raise failure(text)


class Adopter:
    """Submits waiting jobs and imports finished ones. Every step is idempotent."""

    def __init__(self, client: Client, counts: Counter[str], *, is_dry: bool) -> None:
        self._client = client
        self._counts = counts
        self._is_dry = is_dry
        self.refused: dict[str, str] = {}
        """Why each job could not be converted, by job id; at most REFUSED_SHOWN_MAX entries."""

    def adopt_batch(self, jobs: Sequence[dict[str, Any]]) -> None:
        from tq.client.chunking import chunk_imports, chunk_submits

        waiting = self._valid([_waiting(job) for job in jobs if job["kind"] == WAITING])
        ended = self._valid([_ended(job) for job in jobs if job["kind"] in STATE_OF_KIND])
        for job in jobs:
            if job["kind"] == IDLE:
                self._refuse(
                    job["task_id"],
                    f"no worker runs rows with the status {job['status']!r}; set it to 'Queued'",
                )
        if self._is_dry:
            task_ids = [task.task_id for task in waiting] + [task.task_id for task in ended]
            self._count(0, sum(has_task(self._client, each) for each in task_ids))
            return
        for submit in chunk_submits(waiting):
            self._submit(submit)
        for request in chunk_imports(ended):
            changed = call(self._client, request, messages.Changed)
            self._count(changed.done, changed.skipped)

    def _valid[Task: (TaskSpec, EndedTask)](self, tasks: list[Task]) -> list[Task]:
        from tq.client.chunking import validation_problem

        valid = []
        for task in tasks:
            reason = validation_problem(task)
            if not reason:
                valid.append(task)
                continue
            self._refuse(ids.to_text(task.task_id), reason)
        return valid

    def _refuse(self, job_id: str, reason: str) -> None:
        self._counts["refused"] += 1
        if len(self.refused) < REFUSED_SHOWN_MAX:
            self.refused[job_id] = reason

    def _submit(self, submit: messages.Submit) -> None:
        """Submit a batch, splitting it if the broker rejects its size.

        The tasks are already validated, so the rejection of a single task applies to all and is raised.
        """
        try:
            existing = len(call(self._client, submit, messages.Submitted).existing)
        except BadRequest:
            half = len(submit.tasks) // 2
            if not half:
                raise
            for part in (submit.tasks[:half], submit.tasks[half:]):
                self._submit(submit._replace(tasks=part))
        else:
            self._count(len(submit.tasks) - existing, existing)

    def _count(self, moved: int, existing: int) -> None:
        self._counts["moved"] += moved
        self._counts["already_there"] += existing


def _waiting(job: dict[str, Any]) -> TaskSpec:
    metadata = _metadata(job)
    if job["error"]:
        metadata[ERROR] = job["error"][: METADATA_BYTES_MAX // 8]
    return TaskSpec(
        ids.from_text(job["task_id"]),
        job["task_type"],
        base64.b64decode(job["payload"]),
        QUEUE,
        job["priority"],
        schedule_at_ms=max(job["schedule_at_ms"], 0),
        timeout_ms=LEASE_MS,
        # Retries already used still count.
        max_retries=max(job["max_retries"] - job["retry_count"], 0),
        retry=_retry(job),
        metadata=metadata,
    )


def _ended(job: dict[str, Any]) -> EndedTask:
    state = STATE_OF_KIND[job["kind"]]
    return EndedTask(
        ids.from_text(job["task_id"]),
        job["task_type"],
        state,
        base64.b64decode(job["payload"]),
        base64.b64decode(job["result"]),
        job["error"],
        QUEUE,
        job["priority"],
        timeout_ms=LEASE_MS,
        max_retries=max(job["max_retries"], 0),
        retry=_retry(job),
        # A dead letter's last failure was not followed by a retry.
        failures=job["retry_count"] + (state == DEAD_LETTER),
        created_ms=job["created_ms"],
        started_ms=job["started_ms"],
        ended_ms=job["ended_ms"],
        metadata=_metadata(job),
    )


def _metadata(job: dict[str, Any]) -> dict[str, str]:
    return {DELAY: str(job["delay_s"])} if job["delay_s"] != DEFAULT_DELAY_S else {}


def _retry(job: dict[str, Any]) -> RetryPolicy:
    base_ms = min(max(job["delay_s"] * 1000, 1_000), DELAY_MS_MAX)
    return RetryPolicy(EXPONENTIAL, base_ms, 2_000, DELAY_MS_MAX, jitter_permille=0)


def _inspect(
    command: str, redis_url: str, database_url: str, counts: Counter[str]
) -> Iterator[dict[str, Any]]:
    """Run the inspection and yield its jobs, or a check's summary. Adds its totals to `counts`."""
    env = os.environ | {"REDIS_URL": redis_url, "DATABASE_URL": database_url}
    with subprocess.Popen(
        [*PROGRAM, command], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, env=env
    ) as tool:
        assert tool.stdout is not None
        assert tool.stderr is not None
        for line in tool.stdout:
            event = json.loads(line)
            if event["event"] == "refused":
                raise failure(event["text"])
            if event["event"] == "done":
                counts.update(event["counts"])
                if command == "check":
                    yield event
                return
            yield event
        last = tool.stderr.read().strip().splitlines()[-1:]
        reason = last[0] if last else "the stores could not be read"
        if not last or "ModuleNotFoundError" in reason:
            reason += f"; {install_extra('stackduck')}"
        raise failure(reason)


COMMANDS = (
    Command("adopt", adopt, ["--redis-url redis://cache:6379 --database-url postgres://u@db/duck --dry-run"]),
    Command("check", check, ["--redis-url redis://cache:6379 --database-url postgres://u@db/duck"]),
)
