"""One task type's slots, and the budgets that several types share."""

from dataclasses import dataclass, field

from tq.model.limits import CAPACITY_MAX


@dataclass(eq=False)
class Budget:
    """Something of which each running task of some types takes a part, such as memory or connections."""

    size: int
    admits_first: bool = False
    """Whether a type may always run one task, because the costs are only estimates."""
    has_spare: bool = False
    """Whether long tasks fill it, so that one task of another type may exceed it."""
    costs: dict[TypePool, int] = field(default_factory=dict)
    """What one task takes, for each type that is in use. It is replaced whole, since threads read it."""

    @property
    def left(self) -> int:
        return self.size - sum(len(pool.running) * cost for pool, cost in self.costs.items())


class TypePool:
    """The slots of one task type. With a fixed concurrency it has no limit of its own."""

    __slots__ = ("budgets", "executor", "is_apart", "is_long", "limit", "name", "running")

    def __init__(self, name: str, executor: str) -> None:
        self.name = name
        self.executor = executor
        self.limit = CAPACITY_MAX
        self.running: set[object] = set()
        """The attempts that have a slot. An executor that passes a slot on changes it from its own thread."""
        self.budgets: tuple[Budget, ...] = ()
        self.is_long = False
        """Whether the type's tasks run for so long that the executor's spare slot is not for them."""
        self.is_apart = False
        """Whether the type uses no database although other types do, and so gets threads of its own."""

    def has_room(self, leaving: TypePool | None = None, count: int = 1) -> bool:
        """Whether one more task may run, once `count` tasks of the type `leaving` have ended."""
        running = len(self.running) - (count if leaving is self else 0)
        if running >= self.limit:
            return False
        for budget in self.budgets:
            costs = budget.costs
            freed = 0 if leaving is None else count * costs.get(leaving, 0)
            spare = 1 if budget.has_spare and not running and not self.is_long else 0
            if budget.left + freed + spare < costs.get(self, 0) and (running or not budget.admits_first):
                return False
        return True
