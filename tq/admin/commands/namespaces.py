"""Commands that create, list, change and delete namespaces."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Annotated

import typer

from tq.admin import values
from tq.admin.commands import Command
from tq.admin.output import humanize
from tq.admin.output.model import Grid, KeyValues
from tq.admin.output.printer import Result, run_query, show
from tq.admin.session import Options, call, confirm, connected_for_write, options_of
from tq.json_views.namespaces import NAMESPACE, NAMESPACES, submit_rate
from tq.messages import Done
from tq.messages.namespaces import (
    BROKER_RETENTION,
    CreateNamespace,
    DeleteNamespace,
    ListNamespaces,
    Namespaces,
    NamespaceSettings,
    NamespaceView,
    UpdateNamespace,
)
from tq.model.namespaces import DEFAULT_NAMESPACE
from tq.model.parsing import parse_location, parse_rate
from tq.protocol.validate import check_request

_NO_LIMIT = ("none", "unlimited", "0")
_RETENTION_WORDS = {"broker": BROKER_RETENTION, "forever": 0}

Name = Annotated[str, typer.Argument(metavar="NAME", parser=values.namespace, help="The namespace.")]
MaxWaiting = Annotated[
    str | None, typer.Option(metavar="N|none", help="Maximum waiting tasks. A new namespace has 10000.")
]
SubmitRate = Annotated[
    str | None, typer.Option(metavar="N/PERIOD|none", help="Maximum submit rate, such as 2000/s.")
]
MaxConnections = Annotated[
    str | None, typer.Option(metavar="N|none", help="Maximum connections to each node.")
]
Retention = Annotated[
    str | None,
    typer.Option(metavar="DURATION|forever|broker", help="How long to keep finished tasks, such as 7d."),
]
DeadLetterRetention = Annotated[
    str | None, typer.Option(metavar="DURATION|forever|broker", help="How long to keep dead letters.")
]


def create(
    context: typer.Context,
    name: Name,
    max_waiting: MaxWaiting = None,
    submit_rate: SubmitRate = None,
    max_connections: MaxConnections = None,
    retention: Retention = None,
    dead_letter_retention: DeadLetterRetention = None,
) -> None:
    """Create an empty namespace.

    If it exists with the same settings, nothing changes.
    """
    given = _settings(max_waiting, submit_rate, max_connections, retention, dead_letter_retention)
    _send(context, CreateNamespace(name, NamespaceSettings(**given)))


def update(
    context: typer.Context,
    name: Name,
    max_waiting: MaxWaiting = None,
    submit_rate: SubmitRate = None,
    max_connections: MaxConnections = None,
    retention: Retention = None,
    dead_letter_retention: DeadLetterRetention = None,
) -> None:
    """Change a namespace's quotas or retention.

    Settings that are not given keep their values.
    """
    given = _settings(max_waiting, submit_rate, max_connections, retention, dead_letter_retention)
    if not given:
        raise typer.BadParameter("nothing to change; give a setting such as --max-waiting")
    _send(context, UpdateNamespace(name, **given))


def list_namespaces(context: typer.Context) -> None:
    """List the namespaces that the API key reaches, with their usage and settings."""
    run_query(_cluster_options(context), lambda client: _listing(call(client, ListNamespaces(), Namespaces)))


def delete(
    context: typer.Context,
    name: Name,
    yes: Annotated[bool, typer.Option("--yes", help="Skip the confirmation.")] = False,
) -> None:
    """Permanently delete a namespace with everything in it.

    Shows what it holds and asks for confirmation. Its clients are disconnected and its workers exit.
    """
    options = _cluster_options(context)
    with connected_for_write(options) as client:
        if not yes and name != DEFAULT_NAMESPACE:  # the broker explains why that one stays
            listed = call(client, ListNamespaces(), Namespaces).namespaces
            usage = next((_usage(each) for each in listed if each.name == name), "")
            confirm(
                f"Permanently delete the namespace {name!r} and all its data{usage}?", "nothing was deleted"
            )
        call(client, DeleteNamespace(name), Done)
    show(Result({"deleted": name}, [KeyValues([("deleted", name)])]), options)


def _cluster_options(context: typer.Context) -> Options:
    """Return the options without the address's namespace, which may be the one to create or delete."""
    options = options_of(context)
    with values.usage_errors():
        addresses = parse_location(options.addresses).addresses
    return replace(options, addresses=",".join(map(str, addresses)))


def _send(context: typer.Context, request: CreateNamespace | UpdateNamespace) -> None:
    with values.usage_errors():
        check_request(request)
    options = _cluster_options(context)
    with connected_for_write(options) as client:
        namespace = call(client, request, NamespaceView)
    show(Result(NAMESPACE.encode(namespace), [_grid((namespace,))]), options)


def _settings(
    max_waiting: str | None,
    rate: str | None,
    max_connections: str | None,
    retention: str | None,
    dead_letter_retention: str | None,
) -> dict[str, int]:
    """Return the fields of `NamespaceSettings` that were given."""
    given: dict[str, int] = {}
    if max_waiting is not None:
        given["max_waiting"] = _quota(max_waiting, "--max-waiting")
    if max_connections is not None:
        given["max_connections"] = _quota(max_connections, "--max-connections")
    if rate is not None and rate.lower() in _NO_LIMIT:
        given["submit_limit"] = 0
    elif rate is not None:
        with values.usage_errors():
            given["submit_limit"], given["submit_period_ms"] = parse_rate(rate, "--submit-rate")
    if retention is not None:
        given["retention_ms"] = _retention_ms(retention)
    if dead_letter_retention is not None:
        given["dead_letter_retention_ms"] = _retention_ms(dead_letter_retention)
    return given


def _quota(text: str, option: str) -> int:
    try:
        return 0 if text.lower() in _NO_LIMIT else int(text)
    except ValueError:
        raise typer.BadParameter(f"{option} is {text!r:.80}; give a whole number, or none") from None


def _retention_ms(text: str) -> int:
    word = text.lower()
    return _RETENTION_WORDS[word] if word in _RETENTION_WORDS else values.duration_ms(text)


def _usage(namespace: NamespaceView) -> str:
    counts = {
        "waiting": namespace.waiting,
        "running": namespace.running,
        "dead letters": namespace.dead_letters,
        "workers": namespace.workers,
    }
    return f" ({', '.join(f'{label}: {humanize.number(count)}' for label, count in counts.items())})"


def _listing(namespaces: Namespaces) -> Result:
    return Result(NAMESPACES.encode(namespaces), [_grid(namespaces.namespaces)])


def _grid(namespaces: Sequence[NamespaceView]) -> Grid:
    usage = (">WAITING", ">RUNNING", ">DEAD", ">WORKERS")
    settings = (">MAX WAITING", ">SUBMIT RATE", ">MAX CONNECTIONS", "RETENTION", "DEAD RETENTION")
    return Grid(("NAMESPACE", *usage, *settings), [_row(each) for each in namespaces])


def _row(namespace: NamespaceView) -> list[str]:
    settings = namespace.settings
    usage = (namespace.waiting, namespace.running, namespace.dead_letters, namespace.workers)
    words = {ms: word for word, ms in _RETENTION_WORDS.items()}
    periods = (settings.retention_ms, settings.dead_letter_retention_ms)
    return [
        namespace.name,
        *map(humanize.number, usage),
        humanize.number(settings.max_waiting) if settings.max_waiting else "none",
        submit_rate(settings) or "none",
        humanize.number(settings.max_connections) if settings.max_connections else "none",
        *(words.get(ms) or humanize.duration(ms) for ms in periods),
    ]


COMMANDS = (
    Command("create", create, ("staging", "shop --max-waiting 50000 --submit-rate 2000/s")),
    Command("list", list_namespaces),
    Command("set", update, ("shop --max-waiting none", "staging --retention 1h")),
    Command("delete", delete, ("staging",)),
)
