"""The `init` command."""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from tq.admin.commands import Command
from tq.admin.deployment.errors import InitFailed
from tq.admin.deployment.nodes import node_id_of, parse_hosts, parse_proxies
from tq.admin.output.model import Grid, KeyValues, Part, TextBlock
from tq.admin.output.printer import Result, show
from tq.admin.session import failure, local_options, print_message
from tq.host import refusal
from tq.json_views import Document

if TYPE_CHECKING:
    from tq.admin.deployment.directory import Deployment


def init(
    context: typer.Context,
    directory: Annotated[Path, typer.Argument(metavar="DIR", help="A new directory, or one from init.")],
    nodes: Annotated[
        str | None,
        typer.Option(
            metavar="HOST[,...]", help="Names or IPv4 addresses of all brokers. Default: as before."
        ),
    ] = None,
    proxies: Annotated[
        str | None,
        typer.Option(
            metavar="HOST[,...]",
            help="Names or IPv4 addresses of proxies, to add to every certificate. Default: as before.",
        ),
    ] = None,
    renew: Annotated[
        bool, typer.Option("--renew", help="Renew all certificates, not only those with under 90 days left.")
    ] = False,
) -> None:
    """Generate the files of a secured cluster.

    Writes a CA, certificates, API keys, the Raft secret, each host's configuration and systemd unit, and
    deploy.sh, which installs them. Run it again to add a node, to renew certificates or after editing
    DIR/cluster.yaml. Existing secrets are never overwritten.
    """
    options = local_options(context, "init", "bcrypt", "cryptography")
    if text := refusal("init", "run it in WSL or on Linux, where file modes protect the cluster's keys"):
        raise failure(text)
    hosts = _parse_option("--nodes", nodes, parse_hosts)
    proxy_hosts = _parse_option("--proxies", proxies, parse_proxies)
    from tq.admin.deployment.directory import initialize

    try:
        deployment = initialize(directory, hosts, datetime.now(UTC), proxies=proxy_hosts, renew=renew)
    except InitFailed as error:
        raise failure(str(error)) from error
    except OSError as error:
        raise failure(f"cannot use {error.filename or directory}: {error.strerror or error}") from error
    for warning in deployment.warnings:
        print_message(f"tq-admin: warning: {warning}")
    show(_result(directory, deployment), options)


def _parse_option(option: str, text: str | None, parse: Callable[[str], list[str]]) -> list[str] | None:
    try:
        return None if text is None else parse(text)
    except InitFailed as error:
        raise typer.BadParameter(str(error), param_hint=option) from error


def _result(directory: Path, deployment: Deployment) -> Result:
    nodes, written = deployment.nodes, deployment.written
    document: Document = {
        "directory": str(directory),
        "nodes": [
            {
                "host": node.host,
                "node_id": node_id_of(node.host),
                "joins": not node.is_founder,
                "certificate_expires_at": f"{node.certificate_expiry:%Y-%m-%dT%H:%M:%SZ}",
            }
            for node in nodes
        ],
        "written": list(written),
    }
    rows = [(node.host, f"{node.certificate_expiry:%Y-%m-%d}") for node in nodes]
    view: list[Part] = [
        KeyValues([("directory", str(directory)), ("files written", str(len(written)))]),
        Grid(("host", "certificate expires"), rows),
    ]
    if written:
        steps = [f"{directory.absolute() / 'deploy.sh'} broker {' '.join(node.host for node in nodes)}"]
        steps += [
            f"tq-admin add-node {node_id_of(node.host)} {node.host}:{deployment.raft_port}"
            for node in nodes
            if not node.is_founder and f"hosts/{node.host}/broker.key" in written
        ]
        view.append(TextBlock("\n".join(steps), "next"))
    return Result(document, view)


COMMANDS = (Command("init", init, ["--nodes host1,host2,host3 ~/tq-prod", "--renew ~/tq-prod"]),)
