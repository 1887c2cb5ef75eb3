"""Counts a set of tasks, asks for confirmation, and changes only the tasks that were counted."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Annotated, NamedTuple

import typer

from tq.admin.names import check_names
from tq.admin.output.humanize import escape_line, number
from tq.admin.output.model import KeyValues
from tq.admin.output.printer import Result
from tq.admin.output.progress import progress
from tq.admin.session import confirm, print_message
from tq.clock import sleep_interruptibly
from tq.errors import PermissionDenied, TqError, Unsupported
from tq.messages import CancelMany, Changed, CountTasks, RetryMany, TaskCounts, TaskFilter
from tq.messages.filters import with_filter

if TYPE_CHECKING:
    from tq.client.selection import Tally
    from tq.client.sync.client import Client
    from tq.client.sync.task_sets import Change

PACED_STEP_S = 0.1
"""A step under --rate takes the tasks of this much time."""

Yes = Annotated[bool, typer.Option("--yes", help="Skip the confirmation.")]


class Action(NamedTuple):
    """The words of a change.

    question: has `{}` for the tasks. in_runs: says what happens to the rest of their workflows.
    """

    question: str
    noun: str
    doing: str
    done: str
    in_runs: str = ""


def count(client: Client, request: CountTasks) -> Tally:
    from tq.client.sync.task_sets import count_in_steps

    with progress("counting", None) as advance:

        def on_step(step: TaskCounts) -> None:
            advance(step.scanned, step.candidates)

        return count_in_steps(client.call, request, on_step)


def run(
    client: Client,
    request: Change,
    wanted: TaskFilter,
    action: Action,
    *,
    yes: bool,
    per_s: float = 0,
    counted: TaskFilter | None = None,
) -> Changed:
    """Return the sum of all steps, in which a counted task that no longer matched is skipped.

    counted: the filter of the count, if the request implies more than `wanted`.
    """
    check_names(client, wanted.queue, wanted.task_type)
    is_retry = isinstance(request, RetryMany)
    try:
        tally = count(
            client, CountTasks(counted or wanted, with_runs=bool(action.in_runs) and (is_retry or not yes))
        )
    except PermissionDenied, Unsupported:
        if not yes:
            raise
        return change(client, with_filter(request, wanted), action, None, per_s)
    tasks = f"{number(tally.total)} {action.noun}{'' if tally.total == 1 else 's'}"
    if yes:
        print_message(f"tq-admin: found {tasks}{'.' * bool(tally.runs)}{_describe_runs(tally, action)}")
    elif tally.total:
        report_unreadable(tally.unreadable)
        question = action.question.replace("{}", tasks, 1) + _describe_runs(tally, action)
        confirm(question, f"nothing was {action.done}", client.namespace())
    if not (tally.total or yes):
        return Changed(0, 0, 0, unreadable=tally.unreadable)
    changed = change(
        client, with_filter(request, wanted._replace(as_of=tally.as_of)), action, tally.total, per_s
    )
    return changed._replace(
        skipped=max(changed.skipped, tally.total - changed.done), unreadable=tally.unreadable
    )


def change(client: Client, request: Change, action: Action, total: int | None, per_s: float = 0) -> Changed:
    """Send all steps, at most `per_s` tasks a second unless that is 0. On failure, report what was done."""
    from tq.client.sync.task_sets import change_in_steps

    if per_s and isinstance(request, CancelMany | RetryMany):
        request = request._replace(limit=max(1, min(request.limit, int(per_s * PACED_STEP_S))))
    done, due_s = 0, time.monotonic()
    with progress(action.doing, total) as advance:

        def on_step(step: Changed | None) -> None:
            nonlocal done, due_s
            if step is None:
                lost = (
                    f"up to {number(request.limit)} more tasks may have been {action.done} than are reported"
                )
                print_message(f"tq-admin: the reply to a step was lost, so {lost}")
                return
            done += step.done
            advance(step.done + step.skipped)
            if per_s and step.next_cursor:
                due_s = max(due_s + step.done / per_s, time.monotonic())
                sleep_interruptibly(due_s - time.monotonic())

        try:
            return change_in_steps(client.call, request, on_step)
        except TqError, KeyboardInterrupt:
            print_message(f"tq-admin: {number(done)} tasks were {action.done} before the failure")
            raise


def result_of(changed: Changed, action: Action) -> Result:
    """Also prints why tasks were left out."""
    if changed.reason:
        print_message(f"tq-admin: for example, {escape_line(changed.reason)}")
    facts = KeyValues([(action.done, number(changed.done)), ("skipped", number(changed.skipped))])
    return with_unreadable(
        Result({"done": changed.done, "skipped": changed.skipped}, [facts]), changed.unreadable
    )


def with_unreadable(result: Result, unreadable: int) -> Result:
    report_unreadable(unreadable)
    return result._replace(document=result.document | {"unreadable": unreadable}) if unreadable else result


def report_unreadable(unreadable: int) -> None:
    from tq.client.selection import describe_unreadable

    if unreadable:
        print_message(f"tq-admin: {describe_unreadable(unreadable)}")


def _describe_runs(tally: Tally, action: Action) -> str:
    runs = tally.runs.values()
    if not runs:
        return ""
    workflows = "1 workflow" if len(runs) == 1 else f"{number(len(runs))} workflows"
    tasks, incomplete = sum(run.tasks for run in runs), sum(run.incomplete for run in runs)
    effect = action.in_runs.format(tasks=number(tasks), incomplete=number(incomplete))
    return f" This reaches {workflows}: {effect}."
