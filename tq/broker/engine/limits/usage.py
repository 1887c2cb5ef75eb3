"""Sums over all namespaces, for the limits that apply to the whole broker.

Each namespace adds its own changes, so reading a sum costs the same with any number of them.
"""

from __future__ import annotations

from typing import NamedTuple


class Usage(NamedTuple):
    """One namespace's share. Waiting and scheduled tasks count only up to its quota.

    waiting: tasks that count towards `queue_depth_threshold`, without those in flight.
    scheduled: tasks that count towards `max_scheduled_tasks`.
    has_workers: whether any session is open.
    """

    waiting: int = 0
    scheduled: int = 0
    running: int = 0
    has_workers: bool = False


class ClusterUsage:
    def __init__(self) -> None:
        self.waiting = self.scheduled = self.running = self.namespaces_with_workers = 0
        self.quota_room: dict[int, int] = {}
        """By the number of a namespace with a quota: how many more of its tasks would count."""

    def replace(self, old: Usage, new: Usage) -> None:
        self.waiting += new.waiting - old.waiting
        self.scheduled += new.scheduled - old.scheduled
        self.running += new.running - old.running
        self.namespaces_with_workers += new.has_workers - old.has_workers
