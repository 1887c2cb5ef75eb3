"""State shared by all commands: global options, the broker connection and exit codes."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from threading import Timer
from typing import TYPE_CHECKING

import typer

from tq import messages
from tq.admin.values import usage_errors
from tq.errors import BrokerUnavailable, Outcome, OutcomeUnknown, TaskNotFound, TqError
from tq.installation import broker_required, missing_libraries
from tq.model.limits import ADMIN_HELLO_NAME
from tq.model.namespaces import DEFAULT_NAMESPACE
from tq.model.parsing import parse_location
from tq.model.task import TaskView

if TYPE_CHECKING:
    import ssl

    from tq.client.sync.client import Client

EXIT_DONE, EXIT_REFUSED, EXIT_USAGE, EXIT_UNREACHABLE, EXIT_UNKNOWN = 0, 1, 2, 3, 4
EXIT_INTERRUPTED = 130


NO_LEADER_HINT_SECONDS = 3.0
"""How long a command waits for a leader before it says so."""
ADVICE_SECONDS = 2.0
"""Timeout of a request that only serves a warning, which is left out if the request fails."""
CONNECT_SECONDS = 3.0
"""Total time allowed for finding a broker."""
CONNECT_SECONDS_PER_ADDRESS = 1.0
"""Minimum time per address, so that an unresponsive one leaves time for the next."""


@dataclass(frozen=True)
class Options:
    """The global options. `watch_s` is None without --watch; `timeout_s` applies to each request."""

    addresses: str
    api_key: str
    format: str
    watch_s: float | None
    tls: bool
    tls_ca: str | None
    tls_insecure: bool
    tls_cert: str | None
    tls_key: str | None
    timeout_s: float
    is_address_repeated: bool = False


def options_of(context: typer.Context) -> Options:
    options = context.find_root().obj
    assert isinstance(options, Options)
    return options


@contextmanager
def connected(options: Options) -> Iterator[Client]:
    """Yield a connected client. Raises BrokerUnavailable or AuthenticationFailed."""
    from tq.client.clusters import mixed_clusters_warning
    from tq.client.first_contact import look_up_nodes
    from tq.client.sync.client import Client

    with usage_errors():
        addresses, tls = parse_location(options.addresses).addresses, _tls(options)
        connect_s = max(CONNECT_SECONDS, len(addresses) * CONNECT_SECONDS_PER_ADDRESS)
        client = Client(
            options.addresses,
            api_key=options.api_key,
            timeout=options.timeout_s,
            tls=tls or False,
            name=ADMIN_HELLO_NAME,
            connect_timeout=connect_s / len(addresses),
        )
    if options.is_address_repeated and (warning := mixed_clusters_warning(addresses, options.api_key, tls)):
        print_message(f"tq-admin: {warning}")
    try:
        look_up_nodes(client)
        client.ping(call_timeout=connect_s)
        hint = Timer(NO_LEADER_HINT_SECONDS, _report_missing_leader, (client,))
        hint.daemon = True
        if options.watch_s is None:
            hint.start()
        try:
            yield client
        finally:
            hint.cancel()
    finally:
        client.close()


@contextmanager
def connected_for_write(options: Options) -> Iterator[Client]:
    """Like `connected`, but rejects --watch and reports Ctrl-C as an unknown outcome."""
    reject_watch(options)
    with connected(options) as client:
        try:
            yield client
        except KeyboardInterrupt as error:
            raise OutcomeUnknown("interrupted; the request may have taken effect") from error


def _report_missing_leader(client: Client) -> None:
    """Explain the delay while the client silently retries until there is a leader."""
    with suppress(TqError):
        health = client.health(call_timeout=CONNECT_SECONDS)
        if not health.leader:
            print_message(f"tq-admin: still waiting; {'; '.join(health.problems)}")


def reject_watch(options: Options) -> None:
    if options.watch_s is not None:
        raise typer.BadParameter("--watch works only with read-only queries")


def call[Reply: messages.Reply](client: Client, request: messages.Request, reply_type: type[Reply]) -> Reply:
    """Send a request and return its reply with a static type."""
    reply = client.call(request)
    assert isinstance(reply, reply_type), reply  # guaranteed by the reply schema
    return reply


def has_task(client: Client, task_id: bytes) -> bool:
    try:
        call(client, messages.GetTask(task_id, with_result=False), TaskView)
    except TaskNotFound:
        return False
    return True


def exit_code_of(error: TqError) -> int:
    if error.outcome is Outcome.UNKNOWN:
        return EXIT_UNKNOWN
    return EXIT_UNREACHABLE if isinstance(error, BrokerUnavailable) else EXIT_REFUSED


def print_message(text: str) -> None:
    """Print to stderr, keeping stdout for results."""
    try:
        sys.stderr.write(f"{text}\n")
        sys.stderr.flush()
    except OSError:
        # stderr is closed; the exit code still reports the outcome.
        return


def failure(text: str) -> typer.Exit:
    """Print an error and return the exception that exits with code 1."""
    print_message(f"tq-admin: {text}")
    return typer.Exit(EXIT_REFUSED)


def confirm(question: str, refusal: str, namespace: str = DEFAULT_NAMESPACE) -> None:
    """Ask on the terminal, and fail with `refusal` unless the answer is yes."""
    if namespace != DEFAULT_NAMESPACE:
        question = f"In the namespace {namespace!r}: {question}"
    if not sys.stdin.isatty():
        print_message(question)
        raise typer.BadParameter("cannot confirm without a terminal; add --yes")
    if not typer.confirm(question, err=True):
        raise failure(refusal)


def local_options(context: typer.Context, command: str, *libraries: str) -> Options:
    """`options_of` for a command that rejects --watch and needs these libraries of the broker.

    Exits with installation instructions if one is missing.
    """
    options = options_of(context)
    reject_watch(options)
    if missing := missing_libraries(*libraries):
        raise failure(broker_required(f"`{command}`", missing))
    return options


def _tls(options: Options) -> ssl.SSLContext | None:
    if not (options.tls or options.tls_insecure or options.tls_ca or options.tls_cert or options.tls_key):
        return None
    from tq.client.tls import client_context

    return client_context(
        options.tls_ca, insecure=options.tls_insecure, cert=options.tls_cert, key=options.tls_key
    )
