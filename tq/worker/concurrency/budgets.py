"""The facts that bound several task types together: memory, open files and databases. It does no I/O.

Each is a `Budget`, of which every running task of a type takes that type's cost.
"""

from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from math import ceil

from tq.worker.concurrency.controller import SlotController
from tq.worker.concurrency.task_memory import TaskMemory
from tq.worker.executors.databases import UNPOOLED, Database
from tq.worker.type_pool import Budget, TypePool
from tq.worker.worker_options import SLOTS_MIN


class TaskFiles:
    """Estimates the open files of one type's tasks, which are charged with all that open while they run."""

    def __init__(self) -> None:
        self.count = 0
        self._before: int | None = None
        self._opened_max = self._running_max = 0

    def add(self, before: int, now: int, running: int) -> None:
        """Take in the process's open files at the previous and at this measurement."""
        if self._before is None:
            self._before = before
            self._opened_max = self._running_max = 0
        self._opened_max = max(self._opened_max, now - self._before)
        self._running_max = max(self._running_max, running)
        if self._opened_max > 0:
            self.count = ceil(self._opened_max / max(self._running_max, SLOTS_MIN))

    def pause(self) -> None:
        """Start a new estimate when the type's tasks come again."""
        self._before = None


@dataclass(eq=False)
class TaskType:
    """What automatic concurrency knows about one task type."""

    pool: TypePool
    controller: SlotController
    used_ms: int = 0
    """When it last had a task."""
    run_ms: int | None = None
    """How long its last attempt took, or None if none has ended."""
    lacks_retries: bool = False
    """Whether the type's latest task allows no retry, which keeps the type from growing."""
    waits_for_commits: bool = False
    """Whether the type's last attempt was a brief durable run. More of those share commits and save CPU."""
    has_waiting_last_attempt: bool = False
    memory: TaskMemory = field(default_factory=TaskMemory)
    files: TaskFiles = field(default_factory=TaskFiles)
    databases: frozenset[Database] = frozenset()
    """The databases that the type's tasks have used. Their threads replace the set."""

    def note(self, database: Database) -> None:
        """Record the use of a database. Thread-safe."""
        self.databases |= {database}

    def list_databases(self) -> Collection[Database]:
        """List the databases that bound the type. A pool's connections also pass for unpooled ones."""
        return self.databases - {UNPOOLED} or self.databases


class Budgets:
    """Gives each type in use its budgets."""

    def __init__(self, *, limits_unpooled: bool) -> None:
        """Start without limits. limits_unpooled: bound the databases whose size is only tq's default."""
        self._limits_unpooled = limits_unpooled
        self.memory = Budget(0, admits_first=True)
        self.files = Budget(0, admits_first=True)
        self.databases: dict[Database, Budget] = {}
        self._new_types = Budget(SLOTS_MIN, admits_first=True)
        """Shared by the types of which no task has ended, because a task may allocate memory late."""

    def assign(self, types: Iterable[TaskType]) -> None:
        """Set the budgets of the types in use, and what their tasks cost."""
        costs: dict[Budget, dict[TypePool, int]] = {}
        for each in types:
            own = self._find_costs(each)
            each.pool.budgets = tuple(own)
            for budget, cost in own.items():
                costs.setdefault(budget, {})[each.pool] = cost
        for budget in (self.memory, self.files, self._new_types, *self.databases.values()):
            budget.costs = costs.get(budget, {})
        for database, budget in self.databases.items():
            long = sum(len(pool.running) for pool in budget.costs if pool.is_long)
            # Beyond a pool's size, the task would wait for a connection and might time out.
            budget.has_spare = not database.pool_id and 2 * long > budget.size

    def _find_costs(self, task_type: TaskType) -> dict[Budget, int]:
        costs = {}
        if task_type.memory.peak_bytes is None:
            # A child process per core is no growth, so a machine with more cores runs more at first.
            costs[self._new_types] = 1 if task_type.controller.floor <= SLOTS_MIN else 0
        for budget, cost in (self.memory, task_type.memory.peak_bytes), (self.files, task_type.files.count):
            budget.size = max(budget.size, SLOTS_MIN)
            costs[budget] = min(cost or 0, budget.size // SLOTS_MIN)  # an estimate leaves room for four
        for database in task_type.list_databases():
            if database.pool_id or self._limits_unpooled:
                costs[self.databases.setdefault(database, Budget(database.slots))] = 1
        return {budget: cost for budget, cost in costs.items() if cost}


def find_share(pool: TypePool) -> int:
    """Return how many tasks of a type to lease: what its budgets leave, and at least an even share."""
    limit = pool.limit
    for budget in pool.budgets:
        cost = budget.costs[pool]
        fitting = len(pool.running) + budget.left // cost
        limit = min(limit, max(fitting, budget.size // cost // len(budget.costs), 1))
    return limit
