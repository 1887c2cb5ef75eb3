"""Lets light tenants send to a full broker, so that it stops only the tenant that filled it.

A tenant is a queue and a fairness key. The tasks of a queue that have no such key are one tenant.

1. Only a send that `queue_depth_threshold` alone refuses comes here.
2. A tenant that would have more than half the threshold in unfinished tasks is refused.
3. Others share the headroom, a quarter of the threshold. A tenant may hold a quarter as much of it as stays
   free, and a queue as much as stays free. So those who keep sending always leave some for a newcomer.
4. A task holds its place until it ends, or until the broker is no longer over the threshold.

Only the leader counts, and a new leader starts with unused headroom. DEPTH_FACTOR_MAX bounds that.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from tq.broker.backend import TENANT_PROBLEM, ReplyCallback
from tq.broker.engine.component import Component
from tq.broker.engine.limits.depth_limits import BROKER, RETRY_AFTER_MS, Counts, DepthLimits
from tq.broker.engine.limits.queue_depths import QueueDepths
from tq.broker.engine.limits.usage import ClusterUsage
from tq.broker.machine.effects import ApplyResult
from tq.broker.machine.flow.keys import FAIRNESS
from tq.broker.machine.state import MachineState
from tq.errors import QueueFull, TqError
from tq.messages import Reply
from tq.model.task import LIVE_STATES, TaskSpec
from tq.workflows.tree import WORKFLOW_QUEUE

HEAVY_DIVISOR = 2
HEADROOM_DIVISOR = 4
TENANT_DIVISOR = 4
DEPTH_FACTOR_MAX = 3
REMEMBERED_MAX = 10
REPORTED_MAX = 3
"""The most refused tenants that a health report names, the largest first."""


class Tenant(NamedTuple):
    queue: str
    key: str

    def __str__(self) -> str:
        return f"the key {self.key!r} of queue {self.queue!r}" if self.key else f"queue {self.queue!r}"


class Claim(NamedTuple):
    tenant: Tenant
    tasks: int = 1


type Claims = Mapping[bytes, Claim]
"""The places that a send asks for beyond a full broker's limit, by task or workflow id."""


def tenant_of(tasks: Iterable[TaskSpec]) -> Tenant:
    """Return the tenant of the first task with a fairness key, or else of the first task."""
    queue = ""
    for spec in tasks:
        if spec.flow and spec.flow.fair_key:
            return Tenant(spec.queue, spec.flow.fair_key)
        if not queue and spec.queue != WORKFLOW_QUEUE:
            queue = spec.queue
    return Tenant(queue or WORKFLOW_QUEUE, "")


class Headroom(Component):
    def __init__(self, state: MachineState, limits: DepthLimits, cluster: ClusterUsage) -> None:
        self._state = state
        self._limits = limits
        self._cluster = cluster
        self._unfinished = QueueDepths(state, tuple(LIVE_STATES))
        self._claims: dict[bytes, Claim] = {}
        self._held: Counter[Tenant | str] = Counter()
        """How many tasks were admitted beyond the broker's limit and still count, by tenant and by queue."""
        self._answered: list[bytes] = []
        self._refused: dict[Tenant, None] = {}

    def claims_of(self, tasks: Sequence[TaskSpec], new: int) -> Claims:
        """Return the places that a submit with `new` tasks needs beyond the limit. Duplicates need none."""
        if new < len(tasks):
            tasks = [spec for spec in tasks if self._limits.count_new((spec,))]
        return {spec.task_id: Claim(tenant_of((spec,))) for spec in tasks}

    def admit(
        self, refusal: TqError, counts: Counts, claims: Claims, on_reply: ReplyCallback
    ) -> ReplyCallback | TqError:
        """Admit a light tenant's tasks although the broker is full.

        Return the callback to propose, or an error.
        """
        limits = self._limits
        if not isinstance(refusal, QueueFull):
            return refusal
        if other := limits.refuse_but_for_threshold(counts):
            return other
        self.sweep()
        claims = {task_id: claim for task_id, claim in claims.items() if task_id not in self._claims}
        if who := self._find_refused(claims.values(), counts[BROKER]):
            return QueueFull(f"{who}, and {refusal.text}", retry_after_ms=RETRY_AFTER_MS)
        for task_id, claim in claims.items():
            self._claims[task_id] = claim
            self._add(claim.tenant, claim.tasks)

        def on_answered(reply: Reply | TqError) -> None:
            self._answered.extend(claims)  # the reply may precede the apply, so the state cannot tell yet
            on_reply(reply)

        return on_answered

    def problems(self) -> tuple[str, ...]:
        """Name the tenants that a full broker has refused."""
        if not self._limits.is_refusing:
            self._refused.clear()
        largest = sorted(filter(self._count, self._refused), key=self._count, reverse=True)
        remedy = "see `tq-admin count --by key`"
        return tuple(f"{TENANT_PROBLEM}{self._describe(one)}; {remedy}" for one in largest[:REPORTED_MAX])

    def on_tasks_ended(self, outcome: ApplyResult) -> None:
        if self._claims:
            for task in outcome.ended:
                self._release(task.task_id)

    def on_applied(self, outcome: ApplyResult) -> None:
        """Remember the tenant of an applied entry if it is the one that fills the broker.

        A follower sees no refusals, so it notes a heavy tenant whose tasks change in a full broker.
        """
        self._unfinished.update()
        if self._cluster.waiting >= self._limits.threshold:
            for task in outcome.changed[-1:]:
                flow = None if task.extras is None else task.extras.flow
                tenant = Tenant(task.policy.queue_type.queue, "" if flow is None else flow.fair_key)
                if self._is_heavy(tenant, 0):
                    self._remember(tenant)

    def sweep(self) -> None:
        """Free the places beyond the limit whose tasks were not created, and all once the broker has room."""
        while self._answered:
            if (task_id := self._answered.pop()) not in self._state.live_tasks:
                self._release(task_id)
        if self._claims and self._limits.broker_depth <= self._limits.threshold:
            self.stop()

    def on_step_down(self) -> None:
        self.stop()

    def stop(self) -> None:
        self._cluster.headroom -= sum(claim.tasks for claim in self._claims.values())
        self._claims.clear()
        self._held.clear()

    def _find_refused(self, claims: Iterable[Claim], new: int) -> str:
        """Describe a tenant or a queue that does not fit, or return an empty string."""
        tenants: Counter[Tenant] = Counter()
        queues: Counter[str] = Counter()
        for tenant, tasks in claims:
            tenants[tenant] += tasks
            queues[tenant.queue] += tasks
        threshold = self._limits.threshold
        free = threshold // HEADROOM_DIVISOR - self._cluster.headroom - tenants.total()
        if self._limits.broker_depth + new > DEPTH_FACTOR_MAX * threshold:
            free = 0
        for tenant in sorted(tenants, key=self._count, reverse=True):
            tasks = tenants[tenant]
            if self._is_heavy(tenant, tasks) or (self._held[tenant] + tasks) * TENANT_DIVISOR > free:
                self._remember(tenant)
                return self._describe(tenant) if self._is_heavy(tenant, 1) else _no_room(str(tenant), tasks)
        for queue, tasks in queues.items():
            if self._held[queue] + tasks > free:
                return _no_room(f"queue {queue!r}", tasks)
        return ""

    def _is_heavy(self, tenant: Tenant, new: int) -> bool:
        return self._count(tenant) + new > self._limits.threshold // HEAVY_DIVISOR

    def _count(self, tenant: Tenant) -> int:
        flow = self._state.flow
        if not tenant.key:
            return self._unfinished.of(tenant.queue) - flow.fair_tasks[tenant.queue]
        key = flow.keys.get((FAIRNESS, *tenant))
        return 0 if key is None else key.tasks

    def _describe(self, tenant: Tenant) -> str:
        has_others = not tenant.key and self._state.flow.fair_tasks[tenant.queue]
        return f"{tenant} has {_tasks(self._count(tenant))}{' without a key' if has_others else ''}"

    def _remember(self, tenant: Tenant) -> None:
        self._refused[tenant] = None
        if len(self._refused) > REMEMBERED_MAX:
            del self._refused[min(self._refused, key=self._count)]

    def _release(self, task_id: bytes) -> None:
        if (claim := self._claims.pop(task_id, None)) is not None:
            self._add(claim.tenant, -claim.tasks)

    def _add(self, tenant: Tenant, tasks: int) -> None:
        self._cluster.headroom += tasks
        for holder in (tenant, tenant.queue):
            if left := self._held.pop(holder, 0) + tasks:
                self._held[holder] = left


def _tasks(count: int) -> str:
    return f"{count:,} task{'' if count == 1 else 's'}"


def _no_room(who: str, new: int) -> str:
    """Word the refusal of a sender that has not filled the broker, without blaming it."""
    return f"{who} has no room for {_tasks(new)}"
