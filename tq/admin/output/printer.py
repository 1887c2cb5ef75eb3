"""Writes results to stdout as a table, JSON or YAML, once or repeatedly."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from io import StringIO
from typing import TYPE_CHECKING, NamedTuple

import typer

from tq.admin.output.humanize import escape_unprintable, json_text
from tq.admin.output.model import View
from tq.admin.session import EXIT_DONE, EXIT_UNKNOWN, Options, connected, print_message
from tq.clock import sleep_interruptibly
from tq.errors import BrokerUnavailable
from tq.json_views import Document

if TYPE_CHECKING:
    from rich.console import Console, RenderableType

    from tq.client.sync.client import Client

FORMATS = ("table", "json", "yaml")
PIPE_COLUMNS = 10_000
"""Output width for pipes, large enough that lines are not wrapped or truncated."""


class Result(NamedTuple):
    """A command's result in machine-readable and table form. An unhealthy result exits with 1."""

    document: Document
    view: View
    is_healthy: bool = True


def show(result: Result, options: Options) -> None:
    if options.format == "json":
        _write(json_text(result.document, indent=2) + "\n")
    elif options.format == "yaml":
        _write(_yaml(result.document))
    else:
        _print(result)


def run_query(
    options: Options, query: Callable[[Client], Result], check: Callable[[Client], None] | None = None
) -> Result:
    """Run a query and print the result; with --watch, repeat until Ctrl-C. Returns the last result.

    A terminal is redrawn in place. Elsewhere results are appended: one JSON document per line, YAML documents
    after `---`, or consecutive tables. Watching continues through a broker outage. `check` runs once, first.
    """
    with connected(options) as client:
        if check is not None:
            check(client)
        if options.watch_s is None:
            result = query(client)
            show(result, options)
            return result
        if options.format == "table" and sys.stdout.isatty():
            return _watch_terminal(client, query, options.watch_s)
        return _watch_stream(client, query, options)


def append_line(document: Document, text: str, options: Options) -> None:
    """Print one of many results as it arrives. `text` is its table form."""
    if options.format == "table":
        _write(f"{text}\n")
    else:
        _append(Result(document, []), options)


def _write(text: str) -> None:
    """Write to stdout, and exit if that fails. The request has already taken effect."""
    try:
        sys.stdout.write(text)
        sys.stdout.flush()
    except OSError as error:
        # Avoid a second error when Python flushes stdout at exit.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        if isinstance(error, BrokenPipeError):  # the reader closed the pipe, as `head` does
            raise typer.Exit(EXIT_DONE) from error
        print_message(
            f"tq-admin: the request succeeded, but the output could not be written: {error.strerror}"
        )
        # Exit code 0 would let a script continue without the output.
        raise typer.Exit(EXIT_UNKNOWN) from error


def _print(result: Result) -> None:
    if sys.stdout.isatty():
        _console().print(_render(result))
        return
    page = StringIO()
    _console(page).print(_render(result))
    # Strip the padding that Rich adds to the last column.
    _write("".join(f"{line.rstrip()}\n" for line in page.getvalue().splitlines()))


def _render(result: Result) -> RenderableType:
    # Importing Rich doubles the start-up time, and JSON output does not need it.
    from tq.admin.output.rich_renderer import render

    return render(result.view)


def _console(page: StringIO | None = None) -> Console:
    """Return a console that writes to `page`, or to the terminal."""
    from rich.console import Console

    return Console(file=page, highlight=False, width=None if page is None else PIPE_COLUMNS)


def _watch_terminal(client: Client, query: Callable[[Client], Result], interval_s: float) -> Result:
    from rich.live import Live
    from rich.text import Text

    result = query(client)
    screen = Live(_render(result), console=_console(), auto_refresh=False, screen=True)
    try:
        with screen:
            while True:
                sleep_interruptibly(interval_s)
                try:
                    result = query(client)
                    screen.update(_render(result), refresh=True)
                except BrokerUnavailable as error:
                    screen.update(Text(f"{error.text}\nreconnecting ...", style="red"), refresh=True)
    except KeyboardInterrupt:
        # A console that was interrupted while drawing may write no more, so a new one restores the screen.
        console = _console()
        console.set_alt_screen(False)
        console.show_cursor(True)
        _print(result)
    return result


def _watch_stream(client: Client, query: Callable[[Client], Result], options: Options) -> Result:
    result = query(client)
    assert options.watch_s is not None
    try:
        _append(result, options)
        while True:
            sleep_interruptibly(options.watch_s)
            try:
                result = query(client)
            except BrokerUnavailable as error:
                print_message(f"tq-admin: {error.text}; reconnecting")
                continue
            _append(result, options)
    except KeyboardInterrupt:
        return result


def _append(result: Result, options: Options) -> None:
    if options.format == "json":
        _write(json_text(result.document) + "\n")
        return
    if options.format == "yaml":
        _write("---\n")
    show(result, options)


def _yaml(document: Document) -> str:
    import yaml

    class Dumper(yaml.SafeDumper):
        def choose_scalar_style(self) -> str:
            """Choose how to quote a string. Only double quotes allow escapes."""
            is_printable = self.event.value.replace("\n", "").isprintable()  # type: ignore[union-attr]
            return super().choose_scalar_style() if is_printable else '"'

    # YAML reads an escape only between quotes, so stdout's own escapes would change the value.
    is_unicode = (sys.stdout.encoding or "utf").lower().startswith("utf")
    text = yaml.dump(document, Dumper=Dumper, sort_keys=False, allow_unicode=is_unicode, width=PIPE_COLUMNS)
    return escape_unprintable(text, lambda letter: ascii(letter)[1:-1])
