"""Sums over all namespaces, for the limits that apply to the whole broker.

Each namespace adds its own changes, so reading a sum costs the same with any number of them.
"""

from dataclasses import dataclass


@dataclass(slots=True)
class Usage:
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
        self.headroom = 0
        """How many tasks were admitted beyond the broker's limit for light tenants, and still count."""
        self.quota_room: dict[int, int] = {}
        """How many more waiting tasks each namespace's quota allows, by namespace number."""
        self.excess: dict[int, int] = {}
        """How many waiting tasks each namespace has beyond its quota, by its number. The sums omit those."""

    def forget_quota(self, number: int) -> None:
        self.quota_room.pop(number, None)
        self.excess.pop(number, None)

    def update(self, usage: Usage, waiting: int, scheduled: int, running: int, has_workers: bool) -> None:
        """Change a namespace's share, and the sums with it. Most entries change only the first number."""
        self.waiting += waiting - usage.waiting
        usage.waiting = waiting
        if scheduled != usage.scheduled or running != usage.running or has_workers != usage.has_workers:
            self.scheduled += scheduled - usage.scheduled
            self.running += running - usage.running
            self.namespaces_with_workers += has_workers - usage.has_workers
            usage.scheduled, usage.running, usage.has_workers = scheduled, running, has_workers
