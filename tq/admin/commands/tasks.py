"""Commands that submit, inspect, change and delete tasks."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from datetime import datetime
from typing import TYPE_CHECKING, Annotated, Any

import typer

from tq import messages
from tq.admin import values
from tq.admin.commands import Command
from tq.admin.commands.published import with_published
from tq.admin.commands.timeline import with_timeline
from tq.admin.commands.workflows import with_workflow
from tq.admin.json_lookalikes import check_payload
from tq.admin.names import check_names
from tq.admin.output import tables
from tq.admin.output.model import KeyValues, TextBlock
from tq.admin.output.printer import Result, run_query, show
from tq.admin.session import (
    EXIT_INTERRUPTED,
    Options,
    call,
    connected_for_write,
    failure,
    options_of,
    print_message,
)
from tq.admin.task_lookup import check_name, find_task_id
from tq.clock import SystemClock
from tq.errors import OutcomeUnknown, TqError
from tq.json_views.tasks import STACK, SUBMITTED_TASK, TASK
from tq.model import ids
from tq.model.task import (
    COMPLETED,
    DEFAULT_MAX_RETRIES,
    DEFAULT_PRIORITY,
    DEFAULT_QUEUE,
    DEFAULT_TIMEOUT_MS,
    RETRIES_MAX,
    STATUS_OF_STATE,
    TaskSpec,
    TaskView,
)

if TYPE_CHECKING:
    from tq.client.sync.client import Client

PRIORITY_HELP = "0-255 (higher runs first), or high, normal or low."

TaskId = Annotated[bytes, typer.Argument(metavar="ID", parser=values.task_id, help="A task's id, a UUID.")]


def status(
    context: typer.Context,
    name: Annotated[
        str, typer.Argument(metavar="ID", help="An id, its beginning or its end, or a named task's type.")
    ],
    key: Annotated[str | None, typer.Argument(metavar="[KEY]", help="The key of a named task.")] = None,
) -> None:
    """Show a task or a workflow.

    A task is shown with its attempts, steps, timeline and result, and a workflow as a tree.
    """
    with values.usage_errors():
        check_name(name, key)

    def query(client: Client) -> Result:
        task_id = find_task_id(client, name, key)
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


def set_priority(
    context: typer.Context,
    task_id: TaskId,
    priority: Annotated[int, typer.Argument(metavar="PRIORITY", parser=values.priority, help=PRIORITY_HELP)],
) -> None:
    """Change the priority of a waiting task."""
    change_one(context, task_id, lambda client, name: client.set_priority(name, priority))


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

    change_one(context, task_id, move)


def _task(task: TaskView) -> Result:
    return Result(TASK.encode(task), tables.of_task(task, SystemClock().now_ms()))


def change_one(context: typer.Context, task_id: bytes, change: Callable[[Client, str], str]) -> None:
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
    timeout: dict[str, Any] = {} if timeout_seconds is None else {"timeout": timeout_seconds}
    with values.usage_errors():
        task = Task(
            task_type,
            content,
            priority,
            task_id=task_id or None,
            queue=queue,
            schedule_at=start_at,
            delay=delay,
            max_retries=max_retries,
            dependencies=depends_on or (),
            unique_key=unique_key,
            result_ttl=result_ttl,
            **timeout,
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
    Command("set-priority", set_priority, ["ID high", "ID 220"]),
    Command("reschedule", reschedule, ["ID 2030-01-31T09:00Z", "ID 2h", "ID 10m --earlier"]),
)
