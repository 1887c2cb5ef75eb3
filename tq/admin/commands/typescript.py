"""The command that generates TypeScript tasks from a Python App. It needs no broker."""

import os
import sys
from contextlib import redirect_stdout
from pathlib import Path
from typing import Annotated

import typer

from tq.admin.commands import Command
from tq.admin.session import failure, options_of, print_message, reject_watch


def typescript(
    context: typer.Context,
    app_path: Annotated[str, typer.Argument(metavar="MODULE:APP", help="The App, as for tq-worker.")],
    check: Annotated[
        Path | None, typer.Option(metavar="FILE", help="Print nothing, and fail if this file is out of date.")
    ] = None,
) -> None:
    """Print an App's tasks for the TypeScript SDK.

    The generated module includes each task's types, queue and limits. The command imports the App from the
    working directory.
    """
    reject_watch(options_of(context))
    from tq.admin.typescript.module import render
    from tq.app.loading import load_app

    sys.path.insert(0, os.getcwd())
    with redirect_stdout(sys.stderr):  # the application may print when it is imported
        app = load_app(app_path)
    text = render(app, on_skipped=lambda reason: print_message(f"tq-admin: {reason}"))
    if check is None:
        sys.stdout.write(text)
    elif _lines_of(check) != text.splitlines():
        raise failure(f"{check} is out of date; run `tq-admin typescript {app_path} > {check}`")


def _lines_of(path: Path) -> list[str]:
    try:
        return path.read_text(encoding="utf-8-sig").rstrip().splitlines()
    except OSError as error:
        raise failure(f"cannot read {path}: {error.strerror}") from None
    except UnicodeDecodeError:
        raise failure(f"{path} is not UTF-8 text; save it as UTF-8") from None


COMMANDS = (
    Command("typescript", typescript, ("shop.tasks:app > tasks.ts", "shop.tasks:app --check tasks.ts")),
)
