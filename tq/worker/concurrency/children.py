"""Makes the pool of child processes follow its controller, although a child takes seconds to start.

1. The first children, one per core, start when tasks need them. Each further slot opens only once its child
   is ready, so that no task waits here for an import while another worker could run it.
2. One child per core starts at a time.
3. Surplus children stay for LINGER_MS, since a reduction is often taken back, unless they do harm.
"""

from tq.worker.concurrency.connections import UNPOOLED_SLOTS_MAX
from tq.worker.concurrency.resources import Resources
from tq.worker.executors.child_footprint import DatabaseUse
from tq.worker.executors.child_process import ChildProcess
from tq.worker.executors.processes import ProcessExecutor

LINGER_MS = 10_000


class ChildSlots:
    """Adapts the number of child processes to the slots that automatic concurrency has chosen.

    size: the slots whose child is ready or starting.
    has_failed_start: one of the further children could not load the App.
    """

    def __init__(self, pool: ProcessExecutor, resources: Resources, *, cores: int, workers: int) -> None:
        """Prepare to size the pool.

        cores: this worker's share. workers: how many share the machine's memory.
        """
        self._pool = pool
        self._resources = resources
        self._floor = pool.size
        self._workers = workers
        self._cores = cores
        self.size = pool.size
        self._starting: list[ChildProcess] = []
        self._needed_ms = 0
        """When the pool last had no more children than its limit."""
        self.has_failed_start = False

    @property
    def ready(self) -> int:
        """The number of slots that can run a task."""
        return max(self.size - len(self._starting), self._floor)

    @property
    def database_cap(self) -> int | None:
        """The most child processes that the tasks' databases allow by default."""
        caps: dict[int, int] = {DatabaseUse.CONNECTION: UNPOOLED_SLOTS_MAX, DatabaseUse.CONTENDED: 1}
        cap = caps.get(self._pool.footprint.database)
        return cap and max(cap, self._floor)

    def has_room_to_double(self) -> bool:
        """Whether a core is free, and twice the children would fit in memory at their peak use.

        That peak is known only once a task has ended.
        """
        needed_bytes = 2 * self.size * self._pool.footprint.peak_bytes * self._workers
        has_memory = 0 < needed_bytes <= self._resources.spare_bytes
        return has_memory and not self._resources.are_children_busy(self._cores)

    def allow(self, limit: int) -> None:
        """Let the pool start children on demand, up to `limit`, for the extra slot that long tasks leave
        free.
        """
        self._pool.grow_to(limit)

    def start_children(self, slots: int) -> None:
        """Start further child processes, at most one per core at a time, until `slots` are ready."""
        failed = sum(child.started.is_set() and not child.is_ready for child in self._starting)
        self._starting = [child for child in self._starting if not child.started.is_set()]
        self.size = max(self.size - failed, self._floor)
        self.has_failed_start |= failed > 0
        while self.size < slots and len(self._starting) < self._cores and not self.has_failed_start:
            self.size += 1
            self._starting += self._pool.fill_to(self.size)

    def keep(self, limit: int, now_ms: int, *, is_urgent: bool) -> None:
        """End the children above this number, now or after LINGER_MS."""
        if limit >= self._pool.size:
            self._needed_ms = now_ms
        elif is_urgent or now_ms - self._needed_ms >= LINGER_MS:
            self.size = min(self.size, limit)
            self._starting = [child for child in self._starting if child.index < limit]
            self._pool.shrink_to(limit)
