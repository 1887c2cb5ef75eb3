"""Worker sessions, and groups of sessions that serve the same queues and task types.

Grouping lets the scheduler skip idle workers and empty queues. The choice of session depends only on stored
rows and the log index, so a restarted node, which loads sessions in a different order, grants the same leases
as its peers.
"""

from collections import Counter
from collections.abc import Iterator, Mapping
from itertools import islice
from typing import TypeAlias

from tq.broker.machine.candidates import Candidates
from tq.broker.machine.flow.keys import KeyId
from tq.broker.machine.ready_queue import ReadyQueue
from tq.broker.machine.records import ISOLATED, Lease, LiveTask
from tq.model.limits import CAPACITY_MAX
from tq.model.task import OTHER_TYPES, Attempt

NO_SESSION = "this session is closed; register again"

ProcessKey: TypeAlias = tuple[str, str, int] | bytes


class ConsumerGroup:
    """Sessions with the same queues and task types. No task types means every type.

    members: sessions by position.
    occupied, free, prefetching: bit masks of the positions that have a session, that can start a task, and
    that can take a prefetched one.
    slots: the members' total capacity.
    choosers: how many members choose between their queues, by weights or by an order.
    candidates: the queues that have a task for it.
    linking: takes a step per queue type that has yet to be linked to the group, or None; see `groups`.
    """

    __slots__ = (
        "candidates",
        "free",
        "is_awake",
        "key",
        "linking",
        "members",
        "queues",
        "slots",
        "occupied",
        "prefetching",
        "task_types",
        "choosers",
        "woken",
    )

    def __init__(
        self,
        queues: tuple[str, ...],
        task_types: tuple[str, ...],
        woken: list[ConsumerGroup],
        candidates: Candidates,
    ) -> None:
        """Create a group without members.

        woken: the scheduler's work list, which the group joins when it may be able to lease.
        """
        self.queues = frozenset(queues)
        self.task_types = frozenset(task_types)
        self.key = (tuple(sorted(queues)), tuple(sorted(task_types)))
        self.members: dict[int, Session] = {}
        self.occupied = 0
        self.free = 0
        self.prefetching = 0
        self.slots = 0
        self.choosers = 0
        self.candidates = candidates
        self.linking: Iterator[None] | None = None
        self.woken = woken
        self.is_awake = False

    def serves(self, queue_type: ReadyQueue) -> bool:
        task_types = self.task_types
        return queue_type.queue in self.queues and (queue_type.task_type in task_types or not task_types)

    def link(self, limit: int | None = None) -> None:
        """Connect the group to up to `limit` more of the queue and task type pairs that it serves, or to
        all.
        """
        if self.linking is not None and len(list(islice(self.linking, limit))) != limit:
            self.linking = None

    # ------------------------------------------------------------ sessions

    def first_unused_position(self) -> int:
        return (~self.occupied & (self.occupied + 1)).bit_length() - 1

    def join(self, session: Session, position: int) -> None:
        session.group, session.position = self, position
        self.members[position] = session
        self.occupied |= 1 << position
        self.slots += session.slots
        self.choosers += session.chooses_queue

    def leave(self, session: Session) -> None:
        bit = 1 << session.position
        del self.members[session.position]
        self.occupied &= ~bit
        self.free &= ~bit
        self.prefetching &= ~bit
        self.slots -= session.slots
        self.choosers -= session.chooses_queue

    def next_of(self, positions: int, after: int) -> Session:
        """Return the next session after `after` among the bit mask `positions`, wrapping around.

        The mask must not be 0.
        """
        above = positions >> (after + 1)
        if above:
            return self.members[after + (above & -above).bit_length()]
        return self.members[(positions & -positions).bit_length() - 1]

    def wake(self) -> None:
        if not self.is_awake:
            self.is_awake = True
            self.woken.append(self)


def process_key(session_id: bytes, worker_id: str, host: str, pid: int) -> ProcessKey:
    """Return what identifies a session's process. A session that names no pid is a process of its own."""
    return (worker_id, host, pid) if pid else session_id


class Session:
    """One run of a worker process.

    position: its number within its group.
    held: task id -> token, for its leases, oldest first.
    revoked: (task id, token) of cancelled or timed-out attempts -> the keys that they hold. Each uses a slot
    until settled.
    abandoned: (task id, token) of settled attempts that still run -> until when they hold which keys. They
    use no slot; see `abandoned`.
    weights, balances: by queue, for smooth weighted round robin. Empty unless the worker sets weights.
    shared_turn: when it last chose a task without a fairness key over one with a key.
    credit: leases beyond the capacity, requested by a claim.
    prefetch: how many prefetched leases it may hold beyond the capacity.
    is_isolating: it holds an isolated lease, and gets no other until that one is confirmed or ends.
    is_reserved: a task has its worker process to itself, so it gets no other lease; see `isolation`.
    unreported: (task id, token) -> seq and row of revoked attempts; see `late_reports`.
    is_draining: it gets no more leases, even after registering again.
    is_exiting: its worker has said that it drains; see `drain_kills`.
    is_away: it had slots when its worker disconnected, and may return within the grace period.
    parking_types, dead_letter_types, parks_on_deploys, deploy_exceptions: see `OpenSession`.
    queue_order: a `QueueOrder`. next_queue: the position in `queues` of the one whose turn is next.
    type_limits: see `SetCapacity`. held_types: its leases by task type, or None until they are counted again.
    """

    __slots__ = (
        "abandoned",
        "balances",
        "shared_turn",
        "weights",
        "capacity",
        "code",
        "credit",
        "dead_letter_types",
        "deploy_exceptions",
        "group",
        "held",
        "held_types",
        "host",
        "is_away",
        "is_draining",
        "is_exiting",
        "is_isolating",
        "is_reserved",
        "unreported",
        "next_queue",
        "parking_types",
        "parks_on_deploys",
        "pid",
        "position",
        "prefetch",
        "queue_order",
        "queues",
        "release",
        "runs_batches",
        "session_id",
        "task_types",
        "type_limits",
        "version",
        "worker_id",
        "revoked",
    )

    def __init__(self, session_id: bytes, group: ConsumerGroup) -> None:
        self.session_id = session_id
        self.group = group
        self.position = 0
        self.worker_id = ""
        self.queues: tuple[str, ...] = ()
        self.task_types: tuple[str, ...] = ()
        self.capacity = 0
        self.credit = 0
        self.prefetch = 0
        self.is_isolating = self.is_reserved = False
        self.unreported: dict[tuple[bytes, int], tuple[int, Attempt]] = {}
        self.host = ""
        self.pid = 0
        self.version = ""
        self.held: dict[bytes, int] = {}
        self.revoked: dict[tuple[bytes, int], tuple[KeyId, ...]] = {}
        self.abandoned: dict[tuple[bytes, int], tuple[int, tuple[KeyId, ...]]] = {}
        self.weights: dict[str, int] = {}
        self.balances: dict[str, int] = {}
        self.shared_turn = 0
        self.is_draining = self.is_exiting = False
        self.is_away = False
        self.runs_batches = False
        self.release = self.code = ""
        self.parking_types: dict[str, None] = {}
        self.dead_letter_types: dict[str, None] = {}
        self.parks_on_deploys = False
        self.deploy_exceptions: dict[str, None] = {}
        self.queue_order = self.next_queue = 0
        self.type_limits: dict[str, int] = {}
        self.held_types: Counter[str] | None = None

    @property
    def chooses_queue(self) -> bool:
        return bool(self.weights or self.queue_order)

    @property
    def slots(self) -> int:
        """The capacity that the session contributes to its group."""
        return 0 if self.is_draining else self.capacity

    @property
    def offers_slots(self) -> bool:
        """Whether the worker has slots, or is only disconnected, and is not draining.

        So a failover, which disconnects all workers, changes nothing.
        """
        return (self.capacity > 0 or self.is_away) and not (self.is_draining or self.is_exiting)

    @property
    def process(self) -> ProcessKey:
        """A key that is equal for all sessions of a worker process. Each batch handler has one."""
        return process_key(self.session_id, self.worker_id, self.host, self.pid)

    def parks(self, task_type: str) -> bool:
        """Whether the session's worker has declared `on_exhausted="park"` for this task type."""
        if OTHER_TYPES in self.parking_types:
            return task_type not in self.dead_letter_types
        return task_type in self.parking_types

    def parks_on_deploy(self, task_type: str) -> bool:
        return self.parks_on_deploys != (task_type in self.deploy_exceptions)

    def limit_of(self, task_type: str) -> int:
        """Return the most leases of this task type that the session is given."""
        return self.type_limits.get(task_type) or self.type_limits.get(OTHER_TYPES, CAPACITY_MAX)

    def is_full_of(self, task_type: str, tasks: Mapping[bytes, LiveTask]) -> bool:
        """Whether the session has reached its limit for this task type. `tasks` has those that it holds."""
        if (limit := self.limit_of(task_type)) == CAPACITY_MAX or limit > len(self.held):
            return False
        if self.held_types is None:
            self.held_types = Counter([tasks[each].policy.queue_type.task_type for each in self.held])
        return self.held_types[task_type] >= limit

    def has_free_slot(self) -> bool:
        """Whether the session is below capacity, ignoring credit."""
        return self.capacity > len(self.held) + len(self.revoked)

    def can_lease(self) -> bool:
        if self.is_draining or self.is_isolating or self.is_reserved:
            return False
        return self.credit > 0 or self.capacity > len(self.held) + len(self.revoked)

    def can_prefetch(self) -> bool:
        if (
            not self.prefetch
            or not self.capacity
            or self.is_draining
            or self.is_isolating
            or self.is_reserved
        ):
            return False
        return self.capacity + self.prefetch > len(self.held) + len(self.revoked)

    def end_isolation(self, lease: Lease) -> None:
        if lease.mode == ISOLATED:
            self.is_isolating = False

    def update_availability(self) -> None:
        """Update whether the group sees this session as free.

        Call when `can_lease` or `can_prefetch` may change.
        """
        group, bit = self.group, 1 << self.position
        group.free = group.free | bit if self.can_lease() else group.free & ~bit
        group.prefetching = group.prefetching | bit if self.can_prefetch() else group.prefetching & ~bit
        if (group.free | group.prefetching) & bit:
            if group.linking is not None:
                group.link()
            group.wake()

    def resize(self, capacity: int) -> None:
        self.group.slots -= self.slots
        self.capacity = capacity
        self.group.slots += self.slots

    def set_weights(self, weights: dict[str, int]) -> None:
        self.group.choosers -= self.chooses_queue
        self.weights, self.balances = weights, {}
        self.group.choosers += self.chooses_queue

    def set_queue_order(self, order: int) -> None:
        self.group.choosers -= self.chooses_queue
        self.queue_order = order
        self.group.choosers += self.chooses_queue

    def drain(self) -> None:
        self.group.slots -= self.slots
        self.is_draining = True

    def record(self) -> tuple[object, ...]:
        """Return the session's row.

        It ends with the last field that is set, so that earlier versions can read it.
        """
        row = (
            self.worker_id,
            self.queues,
            self.task_types,
            self.capacity,
            self.host,
            self.pid,
            self.version,
            self.position,
            self.credit,
            tuple(self.revoked),
            self.is_draining,
        )
        holds = tuple(self.revoked.values())
        reports = [(lease[0], seq, *attempt) for lease, (seq, attempt) in self.unreported.items()]
        abandoned = [(*lease, *hold) for lease, hold in self.abandoned.items()]
        choices = (self.parks_on_deploys, tuple(self.deploy_exceptions), self.queue_order, self.next_queue)
        # Each is whether the row needs these fields, and the fields.
        additions: list[tuple[object, tuple[object, ...]]] = [
            (self.prefetch, (self.prefetch,)),
            (
                self.weights or self.shared_turn or any(holds),
                (holds, sorted(self.weights.items()), sorted(self.balances.items()), self.shared_turn),
            ),
            (self.runs_batches, (self.runs_batches,)),
            (self.release, (self.release,)),
            (reports, (reports,)),
            (self.code, (self.code,)),
            (self.is_exiting or abandoned, (self.is_exiting, abandoned)),
            (self.parking_types, (tuple(self.parking_types), tuple(self.dead_letter_types))),
            (any(choices), choices),
            (self.type_limits, (sorted(self.type_limits.items()),)),
            (self.is_away, (self.is_away,)),
        ]
        while additions and not additions[-1][0]:
            additions.pop()
        return sum((fields for _, fields in additions), row)
