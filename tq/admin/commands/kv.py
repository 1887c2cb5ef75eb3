"""Commands that list and delete the keys of the key-value store."""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Annotated

import typer

from tq.admin import values
from tq.admin.commands import Command
from tq.admin.output import humanize
from tq.admin.output.model import Grid, KeyValues, Part, Styled
from tq.admin.output.printer import Result, run_query, show
from tq.admin.session import confirm, connected_for_write, options_of, print_message
from tq.messages import KvDelete, KvKey, KvList
from tq.model.limits import KV_ITEMS_MAX
from tq.protocol.validate import check_request

if TYPE_CHECKING:
    from tq.client.sync.client import Client


def list_keys(
    context: typer.Context,
    prefix: Annotated[str, typer.Option(metavar="TEXT", help="Only keys that start with this.")] = "",
    limit: Annotated[int, typer.Option(metavar="N", min=0, help="The most keys to show; 0 for all.")] = 1_000,
) -> None:
    """List keys in order, with their number of fields and the size of their values."""
    with values.usage_errors():
        check_request(KvList(prefix))
    run_query(options_of(context), partial(_list, prefix, limit))


def delete(
    context: typer.Context,
    keys: Annotated[list[str] | None, typer.Argument(metavar="[KEY]...", help="The keys to delete.")] = None,
    prefix: Annotated[
        str | None, typer.Option(metavar="TEXT", help="Delete all keys that start with this.")
    ] = None,
    yes: Annotated[bool, typer.Option("--yes", help="Skip the confirmation.")] = False,
) -> None:
    """Permanently delete keys with all their fields.

    Shows a count and asks for confirmation. Disk space is reclaimed in the background.
    """
    if bool(keys) == (prefix is not None):
        raise typer.BadParameter("give either keys or --prefix")
    with values.usage_errors():
        check_request(KvList(prefix or ""))
        for key in keys or ():
            check_request(KvDelete(key))
    options = options_of(context)
    with connected_for_write(options) as client:
        find = partial(_existing, client, keys) if keys else partial(client.kv.keys, prefix or "")
        if not yes and (sizes := [each.value_bytes for each in find()]):
            what = f"{humanize.number(len(sizes))} key{'s' if len(sizes) != 1 else ''}"
            confirm(
                f"Permanently delete {what} with {humanize.size(sum(sizes))}?",
                "nothing was deleted",
                client.namespace(),
            )
        count, value_bytes = _delete(client, find())
    facts = KeyValues([("deleted", humanize.number(count)), ("size", humanize.size(value_bytes))])
    show(Result({"deleted": count, "value_bytes": value_bytes}, [facts]), options)


def _list(prefix: str, limit: int, client: Client) -> Result:
    found = list(islice(client.kv.keys(prefix), limit + 1 if limit else None))
    shown, has_more = found[: limit or None], 0 < limit < len(found)
    rows = [
        [humanize.escape_line(each.key), humanize.number(each.field_count), humanize.size(each.value_bytes)]
        for each in shown
    ]
    view: list[Part] = [Grid(["KEY", ">FIELDS", ">SIZE"], rows) if rows else Styled("No keys.")]
    if has_more:
        view.append(Styled("There are more keys; use --prefix, or --limit 0 for all."))
    return Result({"keys": [each._asdict() for each in shown], "has_more": has_more}, view)


def _existing(client: Client, keys: list[str]) -> Iterable[KvKey]:
    """Find out which of the keys exist. A key comes first among those that start with it."""
    for key in dict.fromkeys(keys):
        first = next(client.kv.keys(key, page_size=1), None)
        if first is not None and first.key == key:
            yield first


def _delete(client: Client, keys: Iterable[KvKey]) -> tuple[int, int]:
    """Delete in batches, and return the number of keys and their bytes. A failure reports the progress."""
    remaining, count, value_bytes = iter(keys), 0, 0
    try:
        while batch := list(islice(remaining, KV_ITEMS_MAX)):
            for deletion in [client.kv.delete_nowait(each.key) for each in batch]:
                deletion.result()
            count += len(batch)
            value_bytes += sum(each.value_bytes for each in batch)
    except BaseException:
        if count:
            print_message(f"tq-admin: at least {humanize.number(count)} keys were deleted")
        raise
    return count, value_bytes


COMMANDS = (
    Command("list", list_keys, ("", "--prefix batch: --limit 0")),
    Command("delete", delete, ("batch:9 batch:10", "--prefix batch: --yes")),
)
