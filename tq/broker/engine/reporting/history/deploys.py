"""Infers deploys and rollbacks from the releases that have workers.

Workers also come and go when they restart, and a rolling deploy runs two releases at once. So:

- A release that was never seen is a deploy.
- A known release is deployed again if it returns after the current one replaced it. If it was away only
  briefly, that is decided when the current one loses its last worker.
- If that one is back just as soon, beside the other, both only restarted and the mark is withdrawn.
"""

from collections import deque
from collections.abc import Collection
from dataclasses import astuple, dataclass

import msgpack

from tq.messages import Deploy
from tq.model.limits import DEPLOYS_MAX, RELEASES_MAX

RESTART_MS = 5 * 60_000
"""How long a release must have no worker to count as ended. If its workers return sooner, they restarted."""


@dataclass(slots=True)
class Release:
    """What is known about one release of the workers' code.

    changed_ms: when it last gained its first worker or lost its last.
    is_replaced: since the last deploy, it has had no worker while the current release had one.
    """

    first_seen_ms: int
    changed_ms: int
    is_running: bool = True
    is_replaced: bool = False


class DeployLog:
    """Records the releases that workers have run, and the deploys between them.

    releases: by label, in the order that they were first seen. deploys: oldest first.
    """

    def __init__(self, row: bytes | None = None) -> None:
        releases, deploys = ({}, ()) if row is None else msgpack.unpackb(row)[:2]
        self.releases = {label: Release(*fields) for label, fields in releases.items()}
        self.deploys = deque((Deploy(*fields) for fields in deploys), maxlen=DEPLOYS_MAX)

    def pack(self) -> bytes:
        releases = {label: astuple(release) for label, release in self.releases.items()}
        row: bytes = msgpack.packb((releases, list(self.deploys)))
        return row

    def update(self, running: Collection[str], now_ms: int) -> None:
        """Record any deploy. running: the releases that have a worker now."""
        for label, release in self.releases.items():
            if release.is_running and label not in running:
                release.is_running, release.changed_ms = False, now_ms
        for label in running:
            if label not in self.releases:
                self._add(label, now_ms)
            elif not self.releases[label].is_running:
                self._on_return(label, now_ms)
        if self.deploys and not self._is_current_running:
            returned = [label for label, one in self.releases.items() if one.is_running and one.is_replaced]
            if returned:
                self._mark(returned[-1], self.releases[returned[-1]].changed_ms)
        if self._is_current_running:
            for release in self.releases.values():
                release.is_replaced |= not release.is_running

    @property
    def _is_current_running(self) -> bool:
        current = self.releases.get(self.deploys[-1].release) if self.deploys else None
        return current is not None and current.is_running

    def _add(self, label: str, now_ms: int) -> None:
        """Record a new release, forgetting if needed the one that has been gone longest.

        If all run, ignore it.
        """
        if len(self.releases) >= RELEASES_MAX:
            gone = [(one.changed_ms, name) for name, one in self.releases.items() if not one.is_running]
            if not gone:
                return
            del self.releases[min(gone)[1]]
        self.releases[label] = Release(now_ms, now_ms)
        self._mark(label, now_ms)

    def _on_return(self, label: str, now_ms: int) -> None:
        release, deploys = self.releases[label], self.deploys
        was_away_briefly = now_ms - release.changed_ms < RESTART_MS
        release.is_running, release.changed_ms = True, now_ms
        if not release.is_replaced:
            return
        if not was_away_briefly:
            self._mark(label, now_ms)
        elif self._is_current_running and deploys[-1].is_rollback and deploys[-2].release == label:
            deploys.pop()
            release.is_replaced = False

    def _mark(self, label: str, at_ms: int) -> None:
        order = list(self.releases)
        current = self.deploys[-1].release if self.deploys else label
        self.deploys.append(Deploy(at_ms, label, current in order[order.index(label) + 1 :]))
        for release in self.releases.values():
            release.is_replaced = not release.is_running
