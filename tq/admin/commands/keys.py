"""The `hash-key` command."""

from __future__ import annotations

import sys
from typing import Annotated

import typer

from tq.admin.commands import Command
from tq.admin.output.model import TextBlock
from tq.admin.output.printer import Result, show
from tq.admin.session import options_of, reject_watch, require_libraries

KEY_BYTES_MAX = 72
"""bcrypt ignores further bytes."""
COST = 12
"""About 250 ms per check: slow for brute force, acceptable for a handshake."""


def hash_key(
    context: typer.Context,
    key: Annotated[
        str | None,
        typer.Argument(metavar="[KEY]", help="The key. Omit it to be prompted, or to read it from stdin."),
    ] = None,
    cost: Annotated[
        int, typer.Option(metavar="N", min=4, max=16, help="bcrypt cost; each step doubles the work.")
    ] = COST,
) -> None:
    """Print the bcrypt hash of an API key.

    Put the hash under auth.api_keys in the broker's configuration. The key itself is never printed.
    """
    options = options_of(context)
    reject_watch(options)
    require_libraries("hash-key", "bcrypt")
    content = _key(key)
    from tq.admin.key_hashes import hash_of

    text = hash_of(content, cost)
    show(Result({"key_hash": text}, [TextBlock(text)]), options)


def _key(given: str | None) -> bytes:
    if given is None:
        given = _prompt() if sys.stdin.isatty() else sys.stdin.readline(KEY_BYTES_MAX * 8).rstrip("\r\n")
    content = given.encode(errors="surrogateescape")
    if not content:
        raise typer.BadParameter("the key is empty")
    if len(content) > KEY_BYTES_MAX:
        raise typer.BadParameter(
            f"the key has {len(content)} bytes; bcrypt uses only the first {KEY_BYTES_MAX}"
        )
    if not (given.isascii() and given.isprintable()) or " " in given:
        raise typer.BadParameter(
            "a key must be printable ASCII without spaces, because it is sent in a header"
        )
    return content


def _prompt() -> str:
    return str(typer.prompt("Key", hide_input=True, confirmation_prompt=True, err=True))


COMMANDS = (Command("hash-key", hash_key),)
