"""Commands that find tasks, compare task types and releases, and group and retry dead letters."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Annotated

import typer

from tq import messages, parsing
from tq.admin import values
from tq.admin.bulk_retries import retry_in_steps
from tq.admin.commands import Command
from tq.admin.commands.tasks import Restart, confirm
from tq.admin.names import check_names
from tq.admin.output import history_tables, humanize, tables
from tq.admin.output.humanize import number
from tq.admin.output.model import KeyValues
from tq.admin.output.printer import Result, run_query, show
from tq.admin.session import call, connected_for_write, options_of, print_message
from tq.clock import SystemClock
from tq.errors import BadRequest, TqError
from tq.json_views.stats import DEAD_LETTERS, RELEASES, SERIES, TIMINGS
from tq.json_views.tasks import SEARCH_PAGE
from tq.limits import HISTORY_MINUTES_MAX, PAGE_TASKS_MAX
from tq.messages.search import SEARCH_TASKS_MAX
from tq.protocol.validate import check_request
from tq.task import DEAD_LETTER, RETRIES_MAX

if TYPE_CHECKING:
    from tq.client.sync import Client

SCAN_SECONDS = 30.0
TIME_HELP = "a duration before now, such as 2h, or an ISO 8601 time."

Queue = Annotated[str, typer.Option("--queue", metavar="QUEUE", help="Filter by queue.")]
TaskType = Annotated[str, typer.Option("--task-type", "--type", metavar="TYPE", help="Filter by task type.")]
Minutes = Annotated[
    int,
    typer.Option(
        metavar="N", min=1, max=HISTORY_MINUTES_MAX, help="How far back to look: 1440 is a day, 10080 a week."
    ),
]


def _time_ms(text: str) -> int:
    """Parse a time, local unless it has a zone, or a duration before now."""
    if (moment := values.find_time(text)) is not None:
        return max(round(moment.timestamp() * 1000), 1)
    with suppress(BadRequest):
        return max(SystemClock().now_ms() - parsing.duration_ms(text, "time"), 1)
    raise typer.BadParameter(f"{text!r} is neither a duration such as 2h nor an ISO 8601 time")


def search(
    context: typer.Context,
    text: Annotated[str, typer.Argument(help="Part of the type, arguments, metadata or an error.")] = "",
    task_type: Annotated[
        str, typer.Option("--task-type", "--type", metavar="TEXT", help="Part of the task type.")
    ] = "",
    argument: Annotated[str, typer.Option(metavar="TEXT", help="Part of the arguments.")] = "",
    metadata: Annotated[str, typer.Option(metavar="KEY[=VALUE]", help="An exact metadata entry.")] = "",
    published: Annotated[str, typer.Option(metavar="NAME[=VALUE]", help="An exact published value.")] = "",
    status: Annotated[
        int | None, typer.Option(metavar="STATUS", parser=values.status, help="Filter by status.")
    ] = None,
    queue: Queue = "",
    since: Annotated[
        int | None, typer.Option(metavar="TIME", parser=_time_ms, help=f"Created at or after {TIME_HELP}")
    ] = None,
    until: Annotated[
        int | None, typer.Option(metavar="TIME", parser=_time_ms, help=f"Created before {TIME_HELP}")
    ] = None,
    limit: Annotated[
        int, typer.Option(metavar="N", min=1, max=PAGE_TASKS_MAX, help="Maximum tasks to list.")
    ] = 50,
    cursor: Annotated[int, typer.Option(metavar="CURSOR", min=0, help="Resume an earlier search.")] = 0,
    scan_time: Annotated[
        float,
        typer.Option(
            metavar="DURATION", parser=values.interval_s, help="Stop after this long, and print a cursor."
        ),
    ] = SCAN_SECONDS,
) -> None:
    """Search tasks, newest first.

    Text is literal and ignores case. A task must match every filter.
    """
    request = messages.SearchTasks(
        text,
        task_type,
        argument,
        metadata,
        status or 0,
        queue,
        since or 0,
        until or 0,
        cursor=cursor,
        published=published,
    )
    with values.usage_errors():
        check_request(request)

    def query(client: Client) -> Result:
        page = _scan(client, request, limit, scan_time)
        return Result(SEARCH_PAGE.encode(page), tables.of_search(page, SystemClock().now_ms()))

    run_query(options_of(context), query, lambda client: check_names(client, queue, type_part=task_type))


def _scan(client: Client, request: messages.SearchTasks, limit: int, seconds: float) -> messages.SearchPage:
    """Join pages until there are `limit` matches, the scan is complete or the time is up."""
    clock = SystemClock()
    deadline_ms = clock.monotonic_ms() + seconds * 1000
    found = messages.SearchPage((), 0, request.cursor)
    while True:
        wanted = min(limit - len(found.tasks), SEARCH_TASKS_MAX)
        page = call(client, request._replace(limit=wanted, cursor=found.next_cursor), messages.SearchPage)
        found = page._replace(
            tasks=found.tasks + page.tasks,
            scanned=found.scanned + page.scanned,
            matches=found.matches + page.matches,
        )
        if not found.next_cursor or len(found.tasks) >= limit or clock.monotonic_ms() >= deadline_ms:
            return found


def timings(context: typer.Context, minutes: Minutes = 60) -> None:
    """Show run times and error rate per task type."""

    def query(client: Client) -> Result:
        found = client.timings(minutes)
        return Result(TIMINGS.encode(found), history_tables.of_timings(found))

    run_query(options_of(context), query)


def history(context: typer.Context, minutes: Minutes = 60, task_type: TaskType = "") -> None:
    """Chart throughput, failures and run times."""

    def query(client: Client) -> Result:
        found = client.series(minutes, task_type=task_type)
        return Result(SERIES.encode(found), history_tables.of_series(found))

    run_query(options_of(context), query, lambda client: check_names(client, task_type=task_type))


def releases(context: typer.Context, minutes: Minutes = HISTORY_MINUTES_MAX) -> None:
    """Compare the failure rates of releases."""

    def query(client: Client) -> Result:
        found = client.releases(minutes)
        return Result(RELEASES.encode(found), history_tables.of_releases(found, SystemClock().now_ms()))

    run_query(options_of(context), query)


def dead_letters(context: typer.Context, task_type: TaskType = "", queue: Queue = "") -> None:
    """Group dead letters by error and source line.

    A failed workflow counts once, as the task that caused its failure.
    """

    def query(client: Client) -> Result:
        found = call(client, messages.GroupDeadLetters(task_type, queue), messages.DeadLetters)
        return Result(DEAD_LETTERS.encode(found), tables.of_dead_letters(found, SystemClock().now_ms()))

    run_query(options_of(context), query, lambda client: check_names(client, queue, task_type))


def retry_all(
    context: typer.Context,
    task_type: TaskType = "",
    queue: Queue = "",
    group: Annotated[
        str, typer.Option(metavar="GROUP", help="Only this group, as listed by `dead-letters`.")
    ] = "",
    max_retries: Annotated[
        int | None,
        typer.Option(metavar="N", min=0, max=RETRIES_MAX, help="New retry limit. Default: unchanged."),
    ] = None,
    restart: Restart = False,
    yes: Annotated[bool, typer.Option("--yes", help="Skip the confirmation.")] = False,
) -> None:
    """Requeue all matching dead letters.

    If a dead letter is part of a workflow, the workflow resumes too. Dependencies are retried before the
    tasks that depend on them, so you need to run the command only once.
    """
    options = options_of(context)
    retries = -1 if max_retries is None else max_retries
    request = messages.RetryMany((), DEAD_LETTER, task_type, queue, fingerprint=group, max_retries=retries)
    is_all = not (task_type or queue or group)
    # A type or queue may select callers and not their root causes, so it is not narrowed to those.
    request = request._replace(restart=restart, root_causes=is_all or bool(group))
    with connected_for_write(options) as client:
        check_names(client, queue, task_type)
        counted = messages.ListTasks(DEAD_LETTER, task_type, queue, 1, fingerprint=group, with_result=False)
        count = call(client, counted, messages.TaskPage).total
        if is_all:
            count = max(count - client.stats().propagated_count, 0)
        if not yes:
            what = f"{number(count)} dead letter{'s' if count != 1 else ''}"
            question = f"Restart {what}, discarding saved steps?" if restart else f"Retry {what}?"
            confirm(question, "nothing was retried", client.namespace())
        done, skipped, _, reason = retry_in_steps(client, request, count)
        has_dependents = done and not is_all and _has_dead_dependents(client)
    facts = KeyValues([("retried", number(done)), ("skipped", number(skipped))])
    show(Result({"done": done, "skipped": skipped}, [facts]), options)
    if skipped:
        print_message("tq-admin: `tq-admin retry ID` says why a task was skipped")
    if reason:
        print_message(f"tq-admin: for example, {humanize.escape_line(reason)}")
    if has_dependents:
        print_message("tq-admin: tasks whose dependencies had failed stay dead-lettered; see `dead-letters`")


def _has_dead_dependents(client: Client) -> bool:
    """Unlike the rest of a workflow, tasks submitted with `dependencies` need their own retry."""
    try:
        groups = call(client, messages.GroupDeadLetters(), messages.DeadLetters).groups
    except TqError:  # the retry has succeeded, and this is only advice
        return False
    return any(group.error.startswith("its dependency ") for group in groups)


COMMANDS = (
    Command("search", search, ["4017", "--type receipt --since 2h", "--metadata tenant=acme"]),
    Command("timings", timings, ["--minutes 5"]),
    Command("history", history, ["--minutes 1440 --type send_receipt"]),
    Command("releases", releases, ["--minutes 60"]),
    Command("dead-letters", dead_letters, ["--queue mail"]),
    Command("retry-all", retry_all, ["--queue mail --yes", "--group GROUP --restart"]),
)
