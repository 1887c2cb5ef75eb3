"""Commands that submit, inspect, change and delete tasks."""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import suppress
from datetime import datetime
from typing import TYPE_CHECKING, Annotated

import typer

from tq import ids, messages
from tq.admin import values
from tq.admin.bulk_retries import retry_parked
from tq.admin.commands import Command
from tq.admin.commands.published import with_published
from tq.admin.commands.timeline import with_timeline
from tq.admin.commands.workflows import with_workflow
from tq.admin.json_lookalikes import check_payload
from tq.admin.names import check_names
from tq.admin.output import humanize, parked_tables, tables
from tq.admin.output.model import Cell, KeyValues, TextBlock
from tq.admin.output.printer import Result, run_query, show
from tq.admin.output.progress import progress
from tq.admin.session import (
    EXIT_INTERRUPTED,
    Options,
    call,
    connected_for_write,
    failure,
    options_of,
    print_message,
)
from tq.clock import SystemClock
from tq.errors import OutcomeUnknown, TqError
from tq.json_views.tasks import STACK, SUBMITTED_TASK, TASK, TASK_PAGE
from tq.namespaces import DEFAULT_NAMESPACE
from tq.task import (
    BLOCKED,
    COMPLETED,
    DEFAULT_MAX_RETRIES,
    DEFAULT_PRIORITY,
    DEFAULT_QUEUE,
    DEFAULT_TIMEOUT_MS,
    IN_PROGRESS,
    PENDING,
    RETRIES_MAX,
    RETRYING,
    SCHEDULED,
    STATUS_OF_STATE,
    TaskSpec,
    TaskView,
)

if TYPE_CHECKING:
    from tq.client.sync import Client

PURGE_REQUESTS_MAX = 1_000_000
"""Maximum requests per purge. Each deletes up to 1,000 tasks."""
LIST_REQUESTS_MAX = 20
"""Maximum requests to fill one page of `list`."""
WAITING_STATES = (SCHEDULED, BLOCKED, PENDING, RETRYING)
PRIORITY_HELP = "0-255 (higher runs first), or high, normal or low."

Restart = Annotated[
    bool,
    typer.Option(
        "--restart", help="Discard the saved steps and start over. Required if compensations have run."
    ),
]
TaskId = Annotated[bytes, typer.Argument(metavar="ID", parser=values.task_id, help="A task's id, a UUID.")]


def status(context: typer.Context, task_id: TaskId) -> None:
    """Show a task or a workflow.

    A task is shown with its attempts, steps, timeline and result, and a workflow as a tree.
    """

    def query(client: Client) -> Result:
        task = call(client, messages.GetTask(task_id, with_payload=True), TaskView)
        now_ms = SystemClock().now_ms()
        shown = with_published(with_workflow(_task(task), client, task_id, now_ms), client, task_id)
        return with_timeline(shown, client, task_id, now_ms)

    run_query(options_of(context), query)


def stack(context: typer.Context, task_id: TaskId) -> None:
    """Show the stack trace of a running task.

    Its worker is asked for the stack, and the task keeps running.
    """

    def query(client: Client) -> Result:
        found = call(client, messages.GetStack(task_id), messages.TaskStack)
        heading = f"attempt {found.attempt} on worker {found.worker_id}"
        return Result(STACK.encode(found), [TextBlock(found.stack, heading)])

    run_query(options_of(context), query)


def list_tasks(
    context: typer.Context,
    status: Annotated[
        int | None,
        typer.Option(
            metavar="STATUS",
            parser=values.status,
            help="Filter by status, such as pending, running or dead_letter.",
        ),
    ] = None,
    task_type: Annotated[
        str, typer.Option("--task-type", "--type", metavar="TYPE", help="Filter by task type.")
    ] = "",
    queue: Annotated[str, typer.Option(metavar="QUEUE", help="Filter by queue.")] = "",
    limit: Annotated[int, typer.Option(metavar="N", min=1, max=1000, help="Maximum tasks to list.")] = 100,
    offset: Annotated[int, typer.Option(metavar="N", min=0, max=100_000, help="Tasks to skip.")] = 0,
    cursor: Annotated[
        int,
        typer.Option(
            metavar="CURSOR", min=0, help="Cursor from the previous page; stable while tasks change."
        ),
    ] = 0,
    group: Annotated[
        str, typer.Option(metavar="GROUP", help="Only this group, as listed by `dead-letters`.")
    ] = "",
    top_level: Annotated[
        bool, typer.Option("--top-level", help="Leave out the members and children of other tasks.")
    ] = False,
    awaited_signal: Annotated[
        str, typer.Option(metavar="NAME", help="Only tasks that wait for this signal.")
    ] = "",
    parked: Annotated[
        bool,
        typer.Option(
            "--parked",
            help="Only parked tasks, grouped by cause. They wait for a compatible release or a repair.",
        ),
    ] = False,
) -> None:
    """List tasks, newest first."""
    request = messages.ListTasks(status or 0, task_type, queue, limit, offset, cursor, fingerprint=group)
    request = request._replace(top_level=top_level, awaited_signal=awaited_signal, parked=parked)

    def query(client: Client) -> Result:
        if parked:
            page = call(client, request._replace(with_arguments=True), messages.TaskPage)
            return Result(TASK_PAGE.encode(page), parked_tables.of_page(page, SystemClock().now_ms()))
        return _page(_fill_page(client, request._replace(with_arguments=True)))

    run_query(options_of(context), query, lambda client: check_names(client, queue, task_type))


def _fill_page(client: Client, request: messages.ListTasks) -> messages.TaskPage:
    """Join the short pages that a filter returns when it reaches its limit of work."""
    page = call(client, request, messages.TaskPage)
    for _ in range(LIST_REQUESTS_MAX - 1):
        missing = request.limit - len(page.tasks)
        if not (missing and page.next_cursor and page.is_total_partial):
            break
        more = call(client, request._replace(limit=missing, cursor=page.next_cursor), messages.TaskPage)
        page = page._replace(
            tasks=page.tasks + more.tasks,
            total=page.total + more.total,
            next_cursor=more.next_cursor,
            is_total_partial=bool(request.cursor or more.next_cursor),
        )
    return page


def cancel(
    context: typer.Context,
    task_id: TaskId,
    force: Annotated[
        bool, typer.Option("--force", help="Also cancel a running task, by telling its worker to stop it.")
    ] = False,
    no_compensate: Annotated[
        bool,
        typer.Option("--no-compensate", help="Run none of its compensations, nor those of its children."),
    ] = False,
) -> None:
    """Cancel a task.

    A running task is cancelled only with --force.
    """
    _change(
        context,
        task_id,
        lambda client, name: client.cancel_task(name, force=force, compensate=not no_compensate),
    )


def retry(
    context: typer.Context,
    task_id: Annotated[
        bytes | None, typer.Argument(metavar="[ID]", parser=values.task_id, help="A task's id, a UUID.")
    ] = None,
    max_retries: Annotated[
        int | None,
        typer.Option(metavar="N", min=0, max=RETRIES_MAX, help="New retry limit. Default: unchanged."),
    ] = None,
    restart: Restart = False,
    from_step: Annotated[
        str,
        typer.Option(
            metavar="NAME", help="Discard this step and the later ones. Also works on a parked task."
        ),
    ] = "",
    parked: Annotated[
        bool, typer.Option("--parked", help="Retry all tasks that are parked until a retry, in place of ID.")
    ] = False,
    task_type: Annotated[
        str, typer.Option("--task-type", "--type", metavar="TYPE", help="With --parked, only this type.")
    ] = "",
) -> None:
    """Requeue a dead-lettered, cancelled or parked task.

    The task's retry counters are reset. If it is part of a workflow, the workflow resumes too.

    After you roll back a bad deploy, use --parked to resume the tasks that on_exhausted="park" has kept.
    """
    if (task_id is None) != parked:
        raise typer.BadParameter("give either an ID or --parked")
    if task_id is None:
        if restart or from_step:
            raise typer.BadParameter("--restart and --from-step need an ID")
        retry_parked(options_of(context), task_type, max_retries)
        return
    if task_type:
        raise typer.BadParameter("--type needs --parked")
    _change(
        context,
        task_id,
        lambda client, name: client.retry_task(
            name, max_retries=max_retries, restart=restart, from_step=from_step
        ),
    )


def set_priority(
    context: typer.Context,
    task_id: TaskId,
    priority: Annotated[int, typer.Argument(metavar="PRIORITY", parser=values.priority, help=PRIORITY_HELP)],
) -> None:
    """Change the priority of a waiting task."""
    _change(context, task_id, lambda client, name: client.set_priority(name, priority))


def run_now(
    context: typer.Context,
    task_id: Annotated[
        bytes | None, typer.Argument(metavar="[ID]", parser=values.task_id, help="A task's id, a UUID.")
    ] = None,
    replay: Annotated[
        bool, typer.Option("--replay", help="Replay a waiting durable task without ending its sleep.")
    ] = False,
    task_type: Annotated[
        str,
        typer.Option(
            "--task-type", "--type", metavar="TYPE", help="Replay all waiting durable tasks of this type."
        ),
    ] = "",
    queue: Annotated[
        str, typer.Option(metavar="QUEUE", help="Replay all waiting durable tasks of this queue.")
    ] = "",
) -> None:
    """Run a waiting task now, or replay durable tasks.

    With only an ID, the task skips its delay, sleep or retry backoff. The command fails if the task still
    waits for its dependencies.

    After a deploy, use the options below to replay waiting durable tasks, so that they wait for what the new
    release asks for. Existing deadlines do not move.
    """
    if (task_id is None) != bool(task_type or queue):
        raise typer.BadParameter("give either an ID, or --type or --queue")
    if task_id is not None and not replay:
        _change(context, task_id, lambda client, name: client.run_now(name))
        return
    options = options_of(context)
    with connected_for_write(options) as client:
        if task_id is None:
            check_names(client, queue, task_type)
            done = client.replay_tasks(task_type=task_type, queue=queue)
        else:
            done, _, _, reason = call(client, messages.ReplayMany((task_id,)), messages.Changed)
            if not done:
                raise failure(reason)
    show(Result({"done": done}, [KeyValues([("replayed", humanize.number(done))])]), options)


def reschedule(
    context: typer.Context,
    task_id: TaskId,
    when: Annotated[
        str,
        typer.Argument(
            metavar="WHEN", help="An ISO 8601 time, or a duration to add to its due time, such as 2h."
        ),
    ],
    earlier: Annotated[bool, typer.Option("--earlier", help="Subtract the duration instead.")] = False,
) -> None:
    """Move a delayed task to another time.

    The task may also be snoozed or retrying. It keeps its id and keys. A time without a zone is local.
    """
    target = values.time_or_shift(when, is_earlier=earlier)
    if isinstance(target, datetime):
        print_message(f"tq-admin: scheduling for {target.isoformat()}")

    def move(client: Client, name: str) -> str:
        new_status = client.reschedule(name, target)
        if not isinstance(target, datetime):  # `0930` is a number of seconds, so show what it came to
            with suppress(TqError):  # the task has moved, whether or not it can be read
                if due := client.get_task(name).schedule_at:
                    print_message(f"tq-admin: scheduled for {due.astimezone().isoformat(timespec='seconds')}")
        return new_status

    _change(context, task_id, move)


def _task(task: TaskView) -> Result:
    return Result(TASK.encode(task), tables.of_task(task, SystemClock().now_ms()))


def _page(page: messages.TaskPage) -> Result:
    return Result(TASK_PAGE.encode(page), tables.of_page(page, SystemClock().now_ms()))


def _change(context: typer.Context, task_id: bytes, change: Callable[[Client, str], str]) -> None:
    """Call `change` with the id as text, and print the status that it returns."""
    options, name = options_of(context), ids.to_text(task_id)
    with connected_for_write(options) as client:
        new_status = change(client, name)
    facts = KeyValues([("task", name), ("status", tables.status(new_status))])
    show(Result({"task_id": name, "status": new_status}, [facts]), options)


def submit(
    context: typer.Context,
    task_type: Annotated[
        str,
        typer.Option("--type", "--task-type", metavar="TYPE", help="Task type, which selects the handler."),
    ],
    source: Annotated[str | None, typer.Argument(metavar="-", help="- reads the payload from stdin.")] = None,
    payload: Annotated[
        str | None, typer.Option(metavar="TEXT", help="The payload; for an @app.task, its arguments as JSON.")
    ] = None,
    payload_file: Annotated[
        str | None, typer.Option(metavar="FILE", help="A file with the payload; - is stdin.")
    ] = None,
    priority: Annotated[
        int | None,
        typer.Option(
            metavar="PRIORITY", parser=values.priority, help=f"{PRIORITY_HELP} Default: {DEFAULT_PRIORITY}."
        ),
    ] = None,
    queue: Annotated[
        str | None, typer.Option(metavar="QUEUE", help=f"Target queue. Default: {DEFAULT_QUEUE}.")
    ] = None,
    schedule_at: Annotated[
        str | None,
        typer.Option(metavar="TIME", help="Earliest start: an ISO 8601 time, or a delay such as +5m."),
    ] = None,
    timeout_seconds: Annotated[
        float | None,
        typer.Option(
            metavar="SECONDS",
            parser=values.seconds,
            help=f"Timeout of each attempt. Default: {DEFAULT_TIMEOUT_MS // 1000}.",
        ),
    ] = None,
    max_retries: Annotated[
        int | None,
        typer.Option(
            metavar="N",
            min=0,
            max=RETRIES_MAX,
            help=f"Retries after an error or timeout. Default: {DEFAULT_MAX_RETRIES}.",
        ),
    ] = None,
    task_id: Annotated[
        str | None,
        typer.Option(metavar="ID", help="Task UUID; makes the submit idempotent. Default: generated."),
    ] = None,
    unique_key: Annotated[
        str,
        typer.Option(
            metavar="KEY", help="Deduplication key. If an unfinished task has it, return that task."
        ),
    ] = "",
    depends_on: Annotated[
        list[str] | None,
        typer.Option(metavar="ID", help="Run only after this task has completed. Repeatable."),
    ] = None,
    result_ttl: Annotated[
        str | None,
        typer.Option(metavar="DURATION", help="Keep the task this long after it completes, such as 10m."),
    ] = None,
    wait: Annotated[
        bool, typer.Option("--wait", help="Wait for the result; exit with 1 unless the task completes.")
    ] = False,
) -> None:
    """Submit a task.

    Prints the task id once the broker has stored the task durably. The options that the workers declare for
    the task type replace the defaults.
    """
    from tq.client.task import Task

    options = options_of(context)
    start_at, delay = values.start(schedule_at) if schedule_at else (None, None)
    content = values.payload(text=payload, file=payload_file, source=source)
    check_payload(content)
    with values.usage_errors():
        task = Task(
            task_type,
            content,
            priority,
            task_id=task_id or None,
            queue=queue,
            schedule_at=start_at,
            delay=delay,
            timeout=timeout_seconds,
            max_retries=max_retries,
            dependencies=depends_on or (),
            unique_key=unique_key,
            result_ttl=result_ttl,
        )
    _explain_options(context, start_at)
    with connected_for_write(options) as client:
        task_id = _submit(client, task.spec_with(ids.new_id()), options, is_shown=not wait)
        if wait:
            _wait(client, task_id, options)


def _explain_options(context: typer.Context, start_at: datetime | None) -> None:
    """Say how the two options of `submit` that are easily misread were understood."""
    if start_at is not None:
        print_message(f"tq-admin: scheduling for {start_at.isoformat()}")
    sources = (
        context.find_root().get_parameter_source("timeout"),
        context.get_parameter_source("timeout_seconds"),
    )
    if [source.name for source in sources if source] == ["COMMANDLINE", "DEFAULT"]:
        print_message("tq-admin: --timeout limits this request; --timeout-seconds sets the task's timeout")


def _submit(client: Client, spec: TaskSpec, options: Options, *, is_shown: bool) -> str:
    """Submit the task and return its id, or the id of the existing duplicate."""
    name = ids.to_text(spec.task_id)
    try:
        check_names(client, spec.queue, spec.task_type)
        submitted = call(client, messages.Submit((spec,)), messages.Submitted)
    except (OutcomeUnknown, KeyboardInterrupt) as error:
        # A retry is idempotent only with the same id.
        text = error.text if isinstance(error, TqError) else "interrupted"
        raise OutcomeUnknown(f"{text}; submit again with --task-id {name}, which is safe") from error
    task_id, created_ms, state = spec.task_id, submitted.created_ms, submitted.states[0]
    if submitted.existing:
        task_id, created_ms = submitted.existing[0].task_id, submitted.existing[0].created_ms
        name = ids.to_text(task_id)
        print_message(f"tq-admin: task {name} already exists")
    if is_shown:
        document = SUBMITTED_TASK.encode_values(task_id=task_id, state=state, created_ms=created_ms)
        facts = KeyValues([("task", name), ("status", tables.status(STATUS_OF_STATE[state]))])
        try:
            show(Result(document, [facts]), options)
        except typer.Exit:
            print_message(f"tq-admin: the task id is {name}")  # stdout failed, and the caller needs the id
            raise
    return name


def _wait(client: Client, task_id: str, options: Options) -> None:
    print_message(f"tq-admin: waiting for task {task_id}")
    try:
        (task,) = client.wait_for_tasks([task_id])
    except KeyboardInterrupt as error:
        print_message(f"tq-admin: interrupted; task {task_id} was not cancelled")
        raise typer.Exit(EXIT_INTERRUPTED) from error
    show(_task(task.view), options)
    if task.view.state != COMPLETED:
        raise failure(f"task {task_id} is {tables.status(task.status).text}")


def purge(
    context: typer.Context,
    status: Annotated[
        int, typer.Option(metavar="STATUS", parser=values.status, help="Status of the tasks to delete.")
    ],
    older_than: Annotated[
        int,
        typer.Option(
            metavar="DURATION",
            parser=values.duration_ms,
            help="Minimum time since the last change, such as 7d; 0 matches all.",
        ),
    ],
    queue: Annotated[str, typer.Option(metavar="QUEUE", help="Filter by queue.")] = "",
    task_type: Annotated[
        str, typer.Option("--task-type", "--type", metavar="TYPE", help="Filter by task type.")
    ] = "",
    yes: Annotated[bool, typer.Option("--yes", help="Skip the confirmation.")] = False,
) -> None:
    """Permanently delete tasks.

    Shows a count and asks for confirmation. Waiting tasks are cancelled first.
    """
    options = options_of(context)
    request = messages.Purge(status, older_than, queue, task_type)
    with connected_for_write(options) as client:
        check_names(client, queue, task_type)
        listing = messages.ListTasks(status, task_type, queue, limit=1)
        count = call(client, listing, messages.TaskPage).total
        if count and not yes:
            confirm(_question(request, count), "nothing was purged", client.namespace())
        purged = _purge(client, request, count) if count else 0
        kept = call(client, listing, messages.TaskPage).total if purged < count else 0
        delayed = _count(client, (SCHEDULED, RETRYING), queue, task_type) if status == PENDING else 0
    document = {"status": STATUS_OF_STATE[status], "purged": purged}
    pairs: list[tuple[str, Cell]] = [
        ("status", tables.status(STATUS_OF_STATE[status])),
        ("purged", humanize.number(purged)),
    ]
    if kept:
        reasons = "they are newer or " if older_than else "they "
        advice = "belong to a workflow, and are deleted with it; cancel it if necessary, and purge its status"
        pairs.append(("kept", f"{humanize.number(kept)}: {reasons}{advice}"))
    if delayed:
        advice = f"purge their status too, or cancel them with `tq-admin empty {queue or 'QUEUE'}`"
        pairs.append(("remaining", f"{humanize.number(delayed)} scheduled or retrying; {advice}"))
    show(Result(document, [KeyValues(pairs)]), options)


def empty(
    context: typer.Context,
    queue: Annotated[str, typer.Argument(metavar="QUEUE", help="The queue to empty.")],
    yes: Annotated[bool, typer.Option("--yes", help="Skip the confirmation.")] = False,
) -> None:
    """Cancel the tasks that wait in a queue.

    Shows a count and asks for confirmation. Delayed, blocked and retrying tasks are included. The command
    does not cancel running tasks, durable tasks that have started, or their children and compensations.
    """
    if not queue:
        raise typer.BadParameter("QUEUE is empty; name the queue")
    options = options_of(context)
    with connected_for_write(options) as client:
        check_names(client, queue, "")
        count = _count(client, WAITING_STATES, queue)
        if count and not yes:
            tasks = f"{humanize.number(count)} waiting task{'s' if count != 1 else ''}"
            question = f"Cancel {tasks} in queue {queue!r}, except durable tasks that have started?"
            confirm(question, "nothing was cancelled", client.namespace())
        cancelled = _cancel_unstarted(client, queue, count) if count else 0
        running, waiting = _count(client, (IN_PROGRESS,), queue), _count(client, WAITING_STATES, queue)
    pairs: list[tuple[str, Cell]] = [("queue", queue), ("cancelled", humanize.number(cancelled))]
    if running:
        pairs.append(("left running", f"{humanize.number(running)}; `tq-admin cancel ID --force` stops one"))
    if waiting:
        kinds = "durable tasks that have started, parts of unfinished workflows, or new tasks"
        pairs.append(("left waiting", f"{humanize.number(waiting)}: {kinds}"))
    document = {"queue": queue, "cancelled": cancelled, "running": running, "waiting": waiting}
    show(Result(document, [KeyValues(pairs)]), options)


def _count(client: Client, states: tuple[int, ...], queue: str, task_type: str = "") -> int:
    listings = (messages.ListTasks(state, task_type, queue, limit=1) for state in states)
    return sum(call(client, listing, messages.TaskPage).total for listing in listings)


def _cancel_unstarted(client: Client, queue: str, count: int) -> int:
    """Cancel in batches, newest first. On failure, report how many tasks were already cancelled."""
    request, cancelled = messages.CancelMany(queue=queue, unstarted=True), 0
    with progress("cancelling", count) as advance:
        while True:  # the cursor only falls
            try:
                step = call(client, request, messages.Changed)
            except (TqError, KeyboardInterrupt):
                print_message(
                    f"tq-admin: {humanize.number(cancelled)} tasks were cancelled before the failure"
                )
                raise
            cancelled += step.done
            advance(step.done + step.skipped)
            if not step.next_cursor:
                return cancelled
            request = request._replace(cursor=step.next_cursor)


def _question(request: messages.Purge, count: int) -> str:
    label = tables.status(STATUS_OF_STATE[request.state]).text
    tasks = f"{humanize.number(count)} {label} task{'s' if count != 1 else ''}"
    where = f" in queue {request.queue!r}" if request.queue else ""
    of_type = f" of type {request.task_type!r}" if request.task_type else ""
    if not request.older_than_ms:
        return f"Permanently delete {tasks}{where}{of_type}?"
    since = humanize.duration(request.older_than_ms)
    return f"Of {tasks}{where}{of_type}, permanently delete those unchanged for {since}?"


def confirm(question: str, refusal: str, namespace: str = DEFAULT_NAMESPACE) -> None:
    """Ask on the terminal, and fail with `refusal` unless the answer is yes."""
    if namespace != DEFAULT_NAMESPACE:
        question = f"In the namespace {namespace!r}: {question}"
    if not sys.stdin.isatty():
        print_message(question)
        raise typer.BadParameter("cannot confirm without a terminal; add --yes")
    if not typer.confirm(question, err=True):
        raise failure(refusal)


def _purge(client: Client, request: messages.Purge, count: int) -> int:
    """Purge in batches. On failure, report how many tasks were already deleted."""
    purged = 0
    with progress("purging", count) as advance:
        for _ in range(PURGE_REQUESTS_MAX):
            try:
                step = call(client, request, messages.Purged)
            except (TqError, KeyboardInterrupt):
                print_message(f"tq-admin: {humanize.number(purged)} tasks were purged before the failure")
                raise
            purged += step.purged
            advance(step.purged)
            if not step.more:
                break
    return purged


COMMANDS = (
    Command(
        "submit",
        submit,
        [
            "--type echo --payload hello --wait",
            "--type resize --payload-file a.png --priority high",
            "--type import --schedule-at +5m - < rows.csv",
        ],
    ),
    Command("status", status, ["ID --format json"]),
    Command("stack", stack, ["ID"]),
    Command(
        "list",
        list_tasks,
        ["--status dead_letter --limit 20", "--top-level", "--awaited-signal approved", "--parked"],
    ),
    Command("cancel", cancel, ["ID --force", "ID --no-compensate"]),
    Command(
        "retry",
        retry,
        ["ID --max-retries 5", "ID --restart", "ID --from-step charge", "--parked --type checkout"],
    ),
    Command("set-priority", set_priority, ["ID high", "ID 220"]),
    Command("run-now", run_now, ["ID", "ID --replay", "--type checkout"]),
    Command("reschedule", reschedule, ["ID 2030-01-31T09:00Z", "ID 2h", "ID 10m --earlier"]),
    Command("empty", empty, ["mail", "mail --yes"]),
    Command("purge", purge, ["--status completed --older-than 7d"]),
)
