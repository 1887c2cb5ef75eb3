"""Retries many tasks, a page at a time."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tq import messages
from tq.admin.names import check_names
from tq.admin.output import humanize
from tq.admin.output.humanize import number
from tq.admin.output.model import KeyValues
from tq.admin.output.printer import Result, show
from tq.admin.output.progress import progress
from tq.admin.session import Options, call, connected_for_write, print_message
from tq.errors import TqError
from tq.task import DEAD_LETTER

if TYPE_CHECKING:
    from tq.client.sync import Client


def retry_parked(options: Options, task_type: str, max_retries: int | None) -> None:
    """Serve `tq-admin retry --parked`."""
    retries = -1 if max_retries is None else max_retries
    request = messages.RetryMany(task_type=task_type, max_retries=retries, parked=True)
    with connected_for_write(options) as client:
        check_names(client, "", task_type)
        counted = messages.ListTasks(task_type=task_type, limit=1, with_result=False, parked=True)
        parked_count = call(client, counted, messages.TaskPage).total
        dead_count = _count_dead_letters(client)
        done, skipped, _, reason = retry_in_steps(client, request, parked_count)
    facts = KeyValues([("retried", number(done)), ("skipped", number(skipped))])
    show(Result({"done": done, "skipped": skipped}, [facts]), options)
    if reason:
        print_message(f"tq-admin: for example, {humanize.escape_line(reason)}")
    elif parked_count and not done:
        print_message(
            "tq-admin: no parked task waits for a retry. Each resumes once a worker can run it;"
            " `tq-admin list --parked` gives the causes"
        )
    if dead_count:
        print_message(
            f"tq-admin: --parked does not retry dead letters, and this namespace has {number(dead_count)}. A"
            " compensation, or a task that fails in its first step, becomes one; see `tq-admin dead-letters`"
        )


def _count_dead_letters(client: Client) -> int:
    """Count all types, since a compensation has another type than its task."""
    request = messages.ListTasks(DEAD_LETTER, limit=1, with_result=False)
    return call(client, request, messages.TaskPage).total


def retry_in_steps(client: Client, request: messages.RetryMany, count: int) -> messages.Changed:
    """Return the sum of all steps. On failure, report how many tasks were already retried."""
    done, skipped, reason = 0, 0, ""
    with progress("retrying", count) as advance:
        while True:
            try:
                step = call(client, request, messages.Changed)
            except (TqError, KeyboardInterrupt):
                print_message(f"tq-admin: {number(done)} tasks were retried before the failure")
                raise
            done, skipped, reason = done + step.done, skipped + step.skipped, reason or step.reason
            advance(step.done + step.skipped)
            if not step.next_cursor:
                return messages.Changed(done, skipped, 0, reason)
            request = request._replace(cursor=step.next_cursor)
