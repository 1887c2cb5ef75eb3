"""The `rustq adopt` command, which migrates a rustq queue into a broker."""

from __future__ import annotations

import random
from collections.abc import Sequence
from itertools import islice
from typing import TYPE_CHECKING, Annotated

import typer

from tq import messages
from tq.admin.commands import Command
from tq.admin.output import humanize
from tq.admin.output.model import KeyValues, TextBlock
from tq.admin.output.printer import Result, show
from tq.admin.output.progress import progress
from tq.admin.output.tables import REFUSED_SHOWN_MAX, refused_jobs
from tq.admin.session import call, connected_for_write, failure, has_task, options_of, print_message
from tq.admin.values import usage_errors
from tq.clock import SystemClock
from tq.errors import TqError
from tq.installation import install_extra
from tq.model import ids

if TYPE_CHECKING:
    from tq.client.sync.client import Client
    from tq.client.task import Task
    from tq.integrations.rustq.migration import QueueMigration
    from tq.model.task import EndedTask

TYPES_SHOWN_MAX = 20


def adopt(
    context: typer.Context,
    queue: Annotated[str, typer.Argument(metavar="QUEUE", help="The rustq queue name.")],
    redis_url: Annotated[
        str, typer.Option(envvar="TQ_RUSTQ_REDIS_URL", metavar="URL", help="Redis with the job documents.")
    ] = "redis://127.0.0.1:6379",
    amqp_url: Annotated[
        str, typer.Option(envvar="TQ_RUSTQ_AMQP_URL", metavar="URL", help="RabbitMQ with the messages.")
    ] = "amqp://guest:guest@127.0.0.1:5672/",
    types: Annotated[
        str,
        typer.Option(
            metavar="TYPE[,...]",
            help="Job types that belong to this queue. Default: the types of its current messages.",
        ),
    ] = "",
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only count the jobs.")] = False,
    force: Annotated[
        bool, typer.Option("--force", help="Proceed even if rustq workers are still connected.")
    ] = False,
) -> None:
    """Move a rustq queue's jobs into the broker.

    Jobs keep their ids, and their RabbitMQ messages are removed. Stop the rustq workers first. The command is
    idempotent, so it is safe to interrupt and repeat. Delayed jobs keep their remaining delay; run the
    command again after the longest delay to remove their messages.
    """
    options = options_of(context)
    with connected_for_write(options) as client:
        adoption = _adoption(client, queue, redis_url, amqp_url, types, is_dry=dry_run)
        try:
            import asyncio  # imports ssl, which would slow down --help

            asyncio.run(_run(adoption, allow_consumers=force or dry_run))
        except TqError, KeyboardInterrupt:
            if not dry_run:
                moved = humanize.number(adoption.counts["moved"])
                print_message(f"tq-admin: {moved} jobs were moved before the failure; run the command again")
            raise
    _show(context, adoption)
    if adoption.types_left:
        left = ", ".join(sorted(adoption.types_left)[:TYPES_SHOWN_MAX])
        print_message(
            f"tq-admin: skipped job types that have no message in the queue: {left};"
            " if they belong to this queue, run the command again with --types"
        )


def _adoption(
    client: Client, queue: str, redis_url: str, amqp_url: str, types: str, *, is_dry: bool
) -> QueueMigration:
    with usage_errors():
        try:
            from asyncio import to_thread

            from tq.integrations.rustq.migration import QueueMigration
            from tq.integrations.rustq.rabbitmq.connection import AmqpConnection
        except ImportError as error:
            raise failure(f"{error}; {install_extra('rustq')}") from error
        from tq.integrations.rustq.names import names_of
        from tq.integrations.rustq.plugins import storage_of

        async def submit(tasks: Sequence[Task]) -> int:
            return await to_thread(_count_existing if is_dry else _submit, client, tasks)

        async def bring_in(tasks: Sequence[EndedTask]) -> int:
            return await to_thread(_count_existing if is_dry else _import, client, tasks)

        return QueueMigration(
            names=names_of(queue),
            storage=storage_of(redis_url),
            link=AmqpConnection(amqp_url, "tq-admin rustq adopt", random.Random()),
            submit=submit,
            import_finished=bring_in,
            now_ms=SystemClock().now_ms(),
            job_types=tuple(filter(None, types.split(","))),
            is_dry=is_dry,
        )


async def _run(adoption: QueueMigration, *, allow_consumers: bool) -> None:
    try:
        consumers = await adoption.consumers()
        if consumers is None and not adoption.job_types:
            raise failure(
                f"RabbitMQ has no queue {adoption.names.main!r}; `rabbitmqctl list_queues` lists the queues."
                " If it was deleted, name its job types with --types"
            )
        if consumers and not allow_consumers:
            raise failure(
                f"{consumers} consumers are connected to {adoption.names.main!r}; stop them or add --force"
            )
        with progress("adopting", None) as advance:
            adoption.on_step = advance
            await adoption.run()
    finally:
        await adoption.link.close()
        await adoption.storage.close()


def _submit(client: Client, tasks: Sequence[Task]) -> int:
    from tq.client.chunking import chunk_submits

    specs = [task.spec_with(ids.new_id()) for task in tasks]
    return sum(len(call(client, request, messages.Submitted).existing) for request in chunk_submits(specs))


def _import(client: Client, tasks: Sequence[EndedTask]) -> int:
    from tq.client.chunking import chunk_imports

    return sum(call(client, request, messages.Changed).skipped for request in chunk_imports(tasks))


def _count_existing(client: Client, tasks: Sequence[Task | EndedTask]) -> int:
    """Count the tasks that the broker already has."""
    from tq.client.task import Task

    specs = (task.spec_with(b"") if isinstance(task, Task) else task for task in tasks)
    return sum(has_task(client, each.task_id) for each in specs)


def _show(context: typer.Context, adoption: QueueMigration) -> None:
    from tq.integrations.rustq.migration import COUNTS

    counts = {count.name: adoption.counts[count.name] for count in COUNTS}
    refused = dict(islice(adoption.refused.items(), REFUSED_SHOWN_MAX))
    document = {
        "queue": adoption.names.main,
        "dry_run": adoption.is_dry,
        **counts,
        "refused_jobs": refused,
    }
    facts = [(count.name, f"{humanize.number(counts[count.name]):>8}  {count.meaning}") for count in COUNTS]
    heading = TextBlock("nothing was changed; this is what would be done" if adoption.is_dry else "", "")
    parts = [KeyValues([("queue", adoption.names.main), *facts]), *refused_jobs(refused)]
    show(Result(document, [heading, *parts] if adoption.is_dry else parts), options_of(context))


COMMANDS = (
    Command(
        "adopt",
        adopt,
        ["mail --dry-run", "mail --redis-url redis://cache:6379 --amqp-url amqp://rabbit:5672"],
    ),
)
