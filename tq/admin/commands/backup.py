"""Backup commands. The broker writes a backup; `verify` and `restore` work on local files."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Annotated

import typer

from tq.admin import backups, offline
from tq.admin.commands import Command
from tq.admin.output import humanize, tables
from tq.admin.output.model import KeyValues, Part, TextBlock
from tq.admin.output.printer import Result, show
from tq.admin.output.progress import progress
from tq.admin.session import (
    Options,
    connected_for_write,
    failure,
    options_of,
    print_message,
    reject_watch,
    require_libraries,
)
from tq.json_views import Document

PROBLEMS_SHOWN_MAX = 100


def backup(
    context: typer.Context,
    directory: Annotated[str, typer.Argument(metavar="DIR", help="A new directory on the broker's host.")],
) -> None:
    """Back up a running broker.

    The broker writes a consistent copy of all tasks to its own disk.
    """
    options = options_of(context)
    with connected_for_write(options) as client:
        # A relative path must not depend on the broker's working directory.
        reply = client.backup(os.path.abspath(directory))
    show(Result(reply._asdict(), tables.of_backup(reply)), options)


def verify(
    context: typer.Context,
    directory: Annotated[
        Path, typer.Argument(metavar="DIR", help="A backup, or the data directory of a stopped broker.")
    ],
) -> None:
    """Check a backup or data directory for corruption.

    Reads every byte, and exits with 1 if anything is corrupt.
    """
    options = options_of(context)
    reject_watch(options)
    require_libraries("verify", *offline.LIBRARIES)
    if not directory.is_dir():
        raise failure(f"{directory} is not a directory")
    # Hashes detect changes since the backup; reading the rows detects corruption from before it.
    found = _verify_files(_read(directory)) if backups.is_backup(directory) else []
    found = found or _verify_rows(directory)
    _show_verdict(directory, found, options)
    if found:
        raise failure(f"{directory} is corrupt")


def restore(
    context: typer.Context,
    directory: Annotated[Path, typer.Argument(metavar="DIR", help="The backup.")],
    data_dir: Annotated[
        Path, typer.Option("--data-dir", metavar="DIR", help="The new data directory, empty or absent.")
    ] = Path("data"),
    cluster: Annotated[
        bool,
        typer.Option(
            "--cluster",
            help="Restore a cluster member. Restore the same backup on every node before starting any.",
        ),
    ] = False,
) -> None:
    """Create a data directory from a backup.

    The backup is verified first and is not modified.
    """
    options = options_of(context)
    reject_watch(options)
    require_libraries("restore", *offline.LIBRARIES)
    found = _read(directory)
    if data_dir.exists() and (not data_dir.is_dir() or _has_content(data_dir)):
        raise failure(f"{data_dir} is not empty; nothing was changed. Use an empty or new directory")
    problems = _verify_files(found)
    if problems:
        _show_verdict(directory, problems, options)
        raise failure(f"{directory} is corrupt; nothing was restored")
    try:
        with progress("copying", found.size) as advance:
            backups.copy(found, data_dir, advance)
        offline.finish_restore(data_dir, found, is_node=cluster)
    except (OSError, backups.NotABackup, offline.OfflineFailed) as error:
        raise failure(f"{error}; {data_dir} is incomplete, so empty it") from error
    document: Document = {
        "data_dir": str(data_dir),
        "index": found.log_index,
        "files": len(found.files),
        "bytes": found.size,
    }
    facts = [
        ("data directory", str(data_dir)),
        ("log index", humanize.number(found.log_index)),
        ("files", humanize.number(len(found.files))),
        ("size", humanize.size(found.size)),
    ]
    show(Result(document, [KeyValues(facts)]), options)


def _has_content(directory: Path) -> bool:
    """The root of a new ext4 file system holds `lost+found`."""
    try:
        return any(path.name != "lost+found" for path in directory.iterdir())
    except OSError as error:
        raise failure(f"{directory} cannot be read: {error.strerror}") from error


def _read(directory: Path) -> backups.Backup:
    try:
        return backups.read_backup(directory)
    except (OSError, backups.NotABackup) as error:
        raise failure(str(error)) from error


def _verify_files(backup: backups.Backup) -> list[str]:
    with progress("verifying", backup.size) as advance:
        return list(backups.verify_files(backup, advance))


def _verify_rows(directory: Path) -> list[str]:
    try:
        return offline.verify_rows(directory)
    except offline.OfflineFailed as error:
        raise failure(str(error)) from error


def _show_verdict(directory: Path, problems: list[str], options: Options) -> None:
    shown = problems[:PROBLEMS_SHOWN_MAX]
    if len(problems) > len(shown):
        print_message(f"tq-admin: {len(problems) - len(shown)} more problems are not shown")
    parts: list[Part] = [
        KeyValues([("directory", str(directory)), ("status", "corrupt" if problems else "good")])
    ]
    if shown:
        parts.append(TextBlock("\n".join(shown), "problems"))
    document: Document = {
        "directory": str(directory),
        "status": "damaged" if problems else "good",
        "damages": list(shown),
    }
    show(Result(document, parts), options)


COMMANDS = (
    Command("backup", backup, ["/var/backups/tq/monday"]),
    Command(
        "restore",
        restore,
        [
            "/var/backups/tq/monday --data-dir /var/lib/tq",
            "/var/backups/tq/monday --data-dir /var/lib/tq --cluster",
        ],
    ),
    Command("verify", verify, ["/var/backups/tq/monday", "/var/lib/tq"]),
)
