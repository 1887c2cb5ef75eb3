"""The `stream` command."""

import json
from contextlib import suppress
from typing import Annotated

import typer

from tq.admin import values
from tq.admin.commands import Command
from tq.admin.output import humanize
from tq.admin.output.printer import append_line
from tq.admin.session import connected, options_of, print_message, reject_watch
from tq.json_views.streams import BINARY, RESTARTED, STREAM_ITEM, StreamItem, restart_item, value_item
from tq.model import ids
from tq.model.limits import INT_MAX


def stream(
    context: typer.Context,
    task_id: Annotated[bytes, typer.Argument(metavar="ID", parser=values.task_id, help="A task's id.")],
    after: Annotated[int, typer.Option(metavar="N", min=0, max=INT_MAX, help="Items to skip.")] = 0,
) -> None:
    """Print the values that a task emits.

    Prints one value per line until the task ends. The exit code is 1 if the task does not complete.
    """
    options = options_of(context)
    reject_watch(options)
    with connected(options) as client, suppress(KeyboardInterrupt):
        for number, each in enumerate(client.streams.read(ids.to_text(task_id), after=after), after + 1):
            item = value_item(number, each) if isinstance(each, bytes) else restart_item(number, each.attempt)
            if options.format == "table" and item.type == RESTARTED:
                print_message(f"tq-admin: attempt {item.data['attempt']} starts the stream again")
            else:
                append_line(STREAM_ITEM.encode(item), _text(item), options)


def _text(item: StreamItem) -> str:
    if item.type == BINARY and item.data.get("offloaded"):
        return json.dumps({name: item.data[name] for name in ("offloaded", "bytes")})
    if item.type == BINARY:
        return "(encrypted)" if item.data.get("encrypted") else "(too large to decode; use --format json)"
    text = item.data if isinstance(item.data, str) else json.dumps(item.data, ensure_ascii=False)
    return humanize.escape_lines(text)


COMMANDS = (Command("stream", stream, ("018f3c1e-7c2a-7b1e-9a55-3f1f6f3c2b10",)),)
