"""Commands that list flow-control keys and set operator overrides."""

from __future__ import annotations

from typing import Annotated

import typer

from tq.admin import values
from tq.admin.commands import Command
from tq.admin.output.humanize import number
from tq.admin.output.model import Grid, Part, Styled
from tq.admin.output.printer import Result, run_query, show
from tq.admin.session import call, connected_for_write, options_of
from tq.json_views.limits import LIMITS, OVERRIDE
from tq.messages import Done, LimitKey, LimitOverride, Limits, SetLimit
from tq.messages.flow import KEYS_SHOWN_MAX
from tq.parsing import format_rate

Queue = Annotated[str | None, typer.Option("--queue", metavar="QUEUE", help="All tasks of this queue.")]
TaskType = Annotated[str | None, typer.Option("--type", metavar="TYPE", help="All tasks of this type.")]
Name = Annotated[str | None, typer.Option("--name", metavar="NAME", help="Each key of this limit.")]


def list_limits(
    context: typer.Context,
    limit: Annotated[
        int, typer.Option(min=0, max=KEYS_SHOWN_MAX, metavar="N", help="Most keys to list.")
    ] = 20,
) -> None:
    """List the keys with the most waiting tasks, and every override."""
    run_query(options_of(context), lambda client: _listing(client.limits(limit)))


def set_limit(
    context: typer.Context,
    queue: Queue = None,
    task_type: TaskType = None,
    name: Name = None,
    concurrency: Annotated[int | None, typer.Option(metavar="N", help="Most tasks running at once.")] = None,
    rate: Annotated[str | None, typer.Option(metavar="N/PERIOD", help="Most starts, such as 10/s.")] = None,
    burst: Annotated[int, typer.Option(metavar="N", help="Starts allowed together after a pause.")] = 1,
) -> None:
    """Set or replace the override of a queue, a task type or a named limit.

    It applies to waiting tasks at once and lasts until it is cleared. Running tasks continue.
    """
    from tq.client.flow import clear_request, set_request

    with values.usage_errors():
        request = set_request(clear_request(queue, task_type, name), concurrency, rate, burst)
    _send(context, request)


def clear_limit(
    context: typer.Context, queue: Queue = None, task_type: TaskType = None, name: Name = None
) -> None:
    """Clear an override, so that the limits declared by tasks apply again."""
    from tq.client.flow import clear_request

    with values.usage_errors():
        request = clear_request(queue, task_type, name)
    _send(context, request)


def _send(context: typer.Context, request: SetLimit) -> None:
    options = options_of(context)
    with connected_for_write(options) as client:
        call(client, request, Done)
    override = LimitOverride(*request)
    show(Result(OVERRIDE.encode(override), [_overrides((override,))]), options)


def _listing(limits: Limits) -> Result:
    rows = [
        (key.name, key.key, key.role, _size(key), number(key.running), number(key.waiting), _state(key))
        for key in limits.keys
    ]
    parts: list[Part] = [Styled(f"{len(rows)} of {number(limits.total_keys)} keys in use")]
    if rows:
        parts.append(Grid(("name", "key", "role", "limit", ">running", ">waiting", "state"), rows))
    parts.append(_overrides(limits.overrides) if limits.overrides else Styled("no overrides"))
    return Result(LIMITS.encode(limits), parts)


def _overrides(overrides: tuple[LimitOverride, ...]) -> Grid:
    return Grid(("name", "scope", "override"), [(one.name, one.scope, _size(one)) for one in overrides])


def _state(key: LimitKey) -> Styled:
    return Styled("at limit", "yellow") if key.is_holding else Styled("open")


def _size(limit: LimitKey | LimitOverride) -> str:
    parts = [f"{limit.concurrency} at once"] if limit.concurrency else []
    if limit.rate_count:
        burst = f" (burst {limit.rate_burst})" if limit.rate_burst > 1 else ""
        parts.append(format_rate(limit.rate_count, limit.rate_period_ms) + burst)
    return ", ".join(parts) or "none"


COMMANDS = (
    Command("list", list_limits),
    Command("set", set_limit, ("--queue mail --concurrency 5", "--name vendor --rate 10/s --burst 5")),
    Command("clear", clear_limit, ("--queue mail",)),
)
