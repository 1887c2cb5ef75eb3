"""The commands that create and hash API keys. They need no broker."""

import re
import sys
from typing import Annotated

import typer

from tq.admin import roles, values
from tq.admin.commands import Command
from tq.admin.output.model import TextBlock
from tq.admin.output.printer import Result, show
from tq.admin.session import local_options
from tq.model.credentials import damage_of
from tq.model.namespaces import ANY_NAMESPACE, DEFAULT_NAMESPACE
from tq.model.parsing import namespace_in

KEY_BYTES_MAX = 72
"""The longest API key. bcrypt ignores further bytes."""
COST = 12
"""bcrypt's cost factor. A check takes about 250 ms: slow for brute force, acceptable for a handshake."""


_NAME = re.compile(r"[A-Za-z0-9._@:/-]{1,255}")


def create_key(
    context: typer.Context,
    name: Annotated[str, typer.Argument(metavar="NAME", help="The key's name in logs and errors.")],
    role: Annotated[str, typer.Option(metavar="|".join(roles.ROLES), help="What the key is for.")],
    namespace: Annotated[
        str | None,
        typer.Option(
            metavar="NAME|'*'",
            help="The namespace that the key can access, or all. Default: the namespace in the broker "
            "address, or `default`.",
        ),
    ] = None,
) -> None:
    """Create an API key for a role, and print its configuration entry.

    Add the entry to every broker's configuration and send SIGHUP. The key is not stored anywhere.
    """
    options = local_options(context, "keys create", "bcrypt")
    role = role.lower()
    if role not in roles.ROLES:
        raise typer.BadParameter(f"{role!r} is not one of {', '.join(roles.ROLES)}", param_hint="--role")
    if not _NAME.fullmatch(name):
        raise typer.BadParameter("use 1 to 255 letters, digits or ._@:/-", param_hint="NAME")
    if namespace is None:
        with values.usage_errors():
            namespace = namespace_in(options.addresses) or None
    elif namespace != ANY_NAMESPACE:
        namespace = values.namespace(namespace)
    from tq.admin.key_hashes import hash_of

    key = roles.new_secret()
    entry = roles.key_entry(name, role, hash_of(key.encode(), roles.RANDOM_KEY_HASH_COST), namespace)
    reach = (
        "every namespace" if namespace == ANY_NAMESPACE else f"the namespace {namespace or DEFAULT_NAMESPACE}"
    )
    view = [
        TextBlock(f"TQ_API_KEY={key}", f"{role} key for {reach}, shown only once"),
        TextBlock(roles.entry_text(entry), "add under auth.api_keys on every broker, then send SIGHUP"),
    ]
    show(Result({"key": key, "entry": entry}, view), options)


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
    options = local_options(context, "hash-key", "bcrypt")
    content = _key(key)
    from tq.admin.key_hashes import hash_of

    text = hash_of(content, cost)
    show(Result({"key_hash": text}, [TextBlock(text)]), options)


def _key(given: str | None) -> bytes:
    if given is None:
        given = _prompt() if sys.stdin.isatty() else _first_line()
    if damage := damage_of(given):
        raise typer.BadParameter(f"the key {damage}")
    content = given.encode()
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


def _first_line() -> str:
    return (
        sys.stdin.buffer.readline(KEY_BYTES_MAX * 8).decode("utf-8-sig", "surrogateescape").rstrip(" \t\r\n")
    )


def _prompt() -> str:
    return str(typer.prompt("Key", hide_input=True, confirmation_prompt=True, err=True))


COMMANDS = (Command("hash-key", hash_key),)
GROUP_COMMANDS = (
    Command(
        "create",
        create_key,
        ("shop-web --role producer --namespace shop", "ops --role operator --namespace '*'"),
    ),
)
