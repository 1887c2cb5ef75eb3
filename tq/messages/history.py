"""Releases and deploys, and the window of the requests that read the last week's history."""

from typing import Annotated, NamedTuple, TypeAlias

from tq.model.bounds import Bounds
from tq.model.limits import HISTORY_MINUTES_MAX

Minutes: TypeAlias = Annotated[int, Bounds(1, HISTORY_MINUTES_MAX)]


def failure_rate(completed: int, failed: int) -> float | None:
    """Return the fraction of attempts that failed, or None if there were none."""
    return failed / (completed + failed) if completed or failed else None


class ListReleases(NamedTuple):
    """List the releases that had workers in the last `minutes`, with their attempts in that time."""

    minutes: Minutes = HISTORY_MINUTES_MAX


class Deploy(NamedTuple):
    """The first worker of a new release, or the return of a release that had been replaced."""

    at_ms: int
    release: str
    is_rollback: bool


class ReleaseView(NamedTuple):
    """The workers that were started with one `--release` label.

    workers: its sessions now.
    failed: attempts that raised, timed out or lost their worker.
    is_suspect: it fails much more often than the other workers.
    """

    release: str
    workers: int
    completed: int
    failed: int
    is_suspect: bool
    first_seen_ms: int
    last_seen_ms: int

    @property
    def error_rate(self) -> float | None:
        """The fraction of attempts that failed, or None if there were none."""
        return failure_rate(self.completed, self.failed)


class Releases(NamedTuple):
    """Releases, newest first, and deploys, oldest first.

    window_ms: the time that the figures really cover.
    completed, failed: the attempts of all workers, with or without a release; 0 if no release is known.
    """

    releases: tuple[ReleaseView, ...]
    deploys: tuple[Deploy, ...]
    window_ms: int
    completed: int
    failed: int
