"""What `verify`, `restore` and `recover` read: a backup, a continuous backup or a stopped broker's data."""

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path

import typer

from tq.admin import offline, values
from tq.admin.session import failure, print_message
from tq.host import paths
from tq.object_stores.access import URL_EXAMPLES, is_store_url, is_url
from tq.telemetry.logs import iso_time

_EPOCH = datetime.fromtimestamp(0, UTC)
_MILLISECOND = timedelta(milliseconds=1)
_GENERATIONS = "[0-9]" * 6


class BackupSource:
    """Gives a command the contents of a backup, wherever it is stored.

    Its methods raise the command's failure.

    url: that of a continuous backup, which may have been given as a directory; or empty.
    is_plain: it is to be read as one backup with a manifest.
    """

    def __init__(self, text: str, until: str | None = None, generation: int | None = None) -> None:
        self.path = Path(text)
        self.url = ""
        if is_url(text):
            if not is_store_url(text):
                raise typer.BadParameter(f"give a directory, or a URL such as {URL_EXAMPLES}")
            self.url = text
        elif any(paths.is_dir(path / "bases") for path in self.path.glob(_GENERATIONS)):
            self.url = self.path.absolute().as_uri()
        self.is_plain = not (self.url or paths.exists(self.path / offline.MARKER))
        for option, value in (("--until", until), ("--generation", generation)):
            if value is not None and not self.url:
                raise typer.BadParameter(f"{text} is not a continuous backup", param_hint=option)
        self._point = offline.RestorePoint(None if until is None else _parse_until(until), generation)

    def rebuild(self, directory: Path, consequence: str, *, ends_leases: bool = False) -> offline.Rebuilt:
        """Create the backup's store in a directory, unless `is_plain`. See `offline.rebuild`."""
        source, until_ms = self.url or str(self.path), self._point.until_ms
        try:
            rebuilt = offline.rebuild(source, directory, self._point, ends_leases=ends_leases)
        except offline.OfflineFailed as error:
            raise failure(f"{consequence}: {error}") from error
        for problem in rebuilt.skipped:
            print_message(f"tq-admin: warning: {problem}; an older base backup and the log were used instead")
        if until_ms is not None and rebuilt.time_ms < until_ms:
            print_message(f"tq-admin: the backup has no write after {iso_time(rebuilt.time_ms)}")
        return rebuilt

    def rehearse(self) -> tuple[list[str], int | None]:
        """Restore a continuous backup into a temporary directory. Return its problems and its time."""
        with tempfile.TemporaryDirectory(prefix="tq-") as directory:
            try:
                rebuilt = offline.rebuild(self.url, Path(directory), self._point)
            except offline.SourceCorrupt as error:
                return [str(error)], None
            except offline.OfflineFailed as error:
                raise failure(str(error)) from error
        return rebuilt.skipped, rebuilt.time_ms

    @contextmanager
    def as_directory(self) -> Iterator[Path]:
        """Yield a directory that holds the backup's store, which is rebuilt there first if needed."""
        if self.is_plain:
            yield self.path
            return
        with tempfile.TemporaryDirectory(prefix="tq-") as directory:
            self.rebuild(Path(directory), "nothing was recovered")
            yield Path(directory)


def check_same_on_every_node(until: str | None) -> None:
    """Refuse a duration, which would give each node of a cluster another state."""
    if until is not None and _is_duration(until):
        raise typer.BadParameter(
            "with --cluster, every node needs the same time, and a duration depends on when you run the"
            f" command; pass --until {iso_time(_parse_until(until))} on every node",
            param_hint="--until",
        )


def _parse_until(text: str) -> int:
    """Parse a time, or a duration before now, into Unix milliseconds."""
    if _is_duration(text):
        return (datetime.now(UTC) - _EPOCH) // _MILLISECOND - values.duration_ms(text)
    if (moment := values.find_time(text)) is None:
        raise typer.BadParameter(
            f"{text!r} is not an ISO 8601 time such as 2030-01-31T09:30:00Z, or a duration such as 10m",
            param_hint="--until",
        )
    return (moment - _EPOCH) // _MILLISECOND


def _is_duration(text: str) -> bool:
    """Whether a text is a duration with a unit. A bare number such as 0930 was probably meant as a time."""
    with suppress(typer.BadParameter):
        values.duration_ms(text)
        return text.rstrip()[-1].isalpha()
    return False
