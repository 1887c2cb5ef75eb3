"""Keeps the keys and the keyed queues in step with the life cycle of tasks."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from operator import attrgetter
from typing import TYPE_CHECKING

from tq.broker.machine.candidates import FAIR, Target
from tq.broker.machine.commands import TICK_TASKS_MAX
from tq.broker.machine.flow import tree
from tq.broker.machine.flow.keys import (
    BREAKER,
    ENDED_OWNER,
    FAIRNESS,
    LIMIT,
    NO_CLOSURE,
    OVERRIDE_PREFIX,
    QUEUE,
    RATE,
    RESIZABLE_ROLES,
    RESIZE_PREFIX,
    TYPE,
    Closure,
    Key,
    KeyId,
    OverrideId,
    Reservation,
    Resize,
    Size,
    declared_costs,
    declared_keys,
    effective_size,
    row_name,
)
from tq.broker.machine.old_data import (
    KEPT_FLOW_SPEC_VERSION,
    KEPT_TOKENS_VERSION,
    MERGED_OVERRIDE_VERSION,
    SLICED_RESIZE_VERSION,
)
from tq.broker.machine.ready_queue import ReadyQueue
from tq.broker.machine.records import LiveTask, TaskExtras
from tq.broker.machine.sorted_set import SortedSet
from tq.broker.tables import Table
from tq.model.task import COMPLETED, IN_PROGRESS, UNIT_COST, FlowSpec

if TYPE_CHECKING:
    from tq.broker.machine.state import MachineState

REDECLARED_MAX = 32
"""How many changes of a limit's declared size are remembered until the leader logs them."""
_TEMPLATE = re.compile(r"\{[A-Za-z_][\w.]*\}")
_task_count = attrgetter("tasks")


class FlowControl:
    """Keeps the flow-control keys and the keyed queues in step with the tasks.

    keys: those in use, caps included.
    key_ids: their ids in order.
    caps: by (scope, name). closed: the queues and task types that a pause or a closed cap holds.
    closed_ids: (name, key, role) of the paused and the tripped keys. closed_counts: by their label.
    weights: those that are overridden. Each also has an entry in `overrides`.
    resizes: by the name of the limit.
    roots: by (queue type number, whether its tasks have fairness keys). ready: those with an eligible task.
    debounced: (queue type number, debounce key) -> the id of the task that collects the sends.
    reservations: how many keys have one.
    abandoned: by key, how many of its running attempts are abandoned.
    fair_tasks: by queue, the live tasks that have a fairness key.
    changed: keys whose rows this entry must write.
    redeclared: by (role, name), the (task type, old size, new size) of a task's latest change of a limit.
    unfilled: the latest new key that looks like a template, and its task type. Both are for the broker's log.
    pending, collapsed: the pending keyed tasks, and the sends collapsed by this process, for metrics.
    """

    def __init__(self, state: MachineState) -> None:
        self._state = state
        self.keys: dict[KeyId, Key] = {}
        self.caps: dict[tuple[str, str], Key] = {}
        self.closed: dict[Target, None] = {}
        self.closed_ids: SortedSet[tuple[str, str, str]] = SortedSet()
        self.closed_counts: Counter[str] = Counter()
        self.key_ids: SortedSet[KeyId] = SortedSet()
        self.resizes: dict[str, Resize] = {}
        self.overrides: dict[OverrideId, Size] = {}
        self.weights: dict[OverrideId, int] = {}
        self.roots: dict[tuple[int, bool], tree.Root] = {}
        self.ready: dict[tree.Root, None] = {}
        self.debounced: dict[tuple[int, str], bytes] = {}
        self.timers: SortedSet[tuple[int, KeyId]] = SortedSet()
        self.fair_tasks: Counter[str] = Counter()
        self.abandoned: Counter[KeyId] = Counter()
        self.changed: dict[KeyId, None] = {}
        self.redeclared: dict[tuple[str, str], tuple[str, Size, Size]] = {}
        self.unfilled: tuple[str, KeyId] | None = None
        self.reservations = self.pending = self.collapsed = 0

    # ------------------------------------------------------------ tasks

    def add(self, task: LiveTask, *, is_new: bool) -> None:
        """Count a new or revived task in its flow-control keys. Only a new task sets their declared sizes."""
        extras, flow = flow_of(task)
        queue_type = task.policy.queue_type
        keys = []
        for key_id, declared in declared_keys(flow, queue_type.queue, queue_type.task_type):
            key = self.keys.get(key_id)
            is_first = key is None
            if key is None:
                key = self.register(Key(key_id))
                if "{" in key_id[2] and _TEMPLATE.search(key_id[2]):
                    self.unfilled = queue_type.task_type, key_id
            key.tasks += 1
            if (is_new or is_first) and key.declared != declared:
                if self.resizes:
                    self._catch_up(key)
                if not is_first and len(self.redeclared) < REDECLARED_MAX:
                    self.redeclared[key_id[:2]] = queue_type.task_type, key.declared, declared
                key.declared = declared
                self._resize(key)
                if self.caps and key_id == (RATE, key_id[1], ""):
                    self._share_burst(key_id[1])
            elif is_first and self.overrides and key_id[0] == FAIRNESS:
                self._resize_tenant(key)
            elif key.due_ms:
                self._update(key)
            keys.append(key)
        extras.keys = tuple(keys)
        if flow.fair_key:
            self.fair_tasks[queue_type.queue] += 1
        if flow.more_rates or flow.rate_cost_permille != UNIT_COST:
            extras.costs = declared_costs(flow, len(keys))
        if flow.debounce_ms:
            self.debounced[queue_type.number, flow.debounce_key] = task.task_id

    def enqueue(self, task: LiveTask) -> None:
        """Add a pending task to the tree of keyed tasks.

        Keys with more tasks go nearer the root, so that each has few nodes.
        """
        extras, flow = flow_of(task)
        queue_type, keys = task.policy.queue_type, extras.keys
        name = queue_type.number, bool(flow.fair_key)
        root = self.roots.get(name)
        if root is None:
            root = self.roots[name] = tree.Root(queue_type, name[1], self.ready)
        self.pending += 1
        for key in keys:
            key.waiting += 1
        # An owner bypasses its key, which is closed to all other tasks.
        is_owner = flow.is_ordered and keys[0].owner == task.task_id
        path: Sequence[Key] = keys[1:] if is_owner else keys
        if len(path) > 1:
            path = sorted(path, key=_task_count, reverse=True)
        leaf = queue_type.keyed[task.seq] = tree.attach(root, path, task)
        tree.set_visible(leaf, not is_owner or keys[0].admits(task.task_id))

    def dequeue(self, task: LiveTask) -> None:
        assert task.extras is not None, "a keyed task has extras"
        queue_type = task.policy.queue_type
        self.pending -= 1
        for key in task.extras.keys:
            key.waiting -= 1
            if key.reservation is not None and key.reservation.task_id == task.task_id:
                self.reserve(key, None)
        if (emptied := tree.detach(queue_type.keyed.pop(task.seq))) is not None:
            del self.roots[queue_type.number, emptied.category == FAIR]

    def start(self, task: LiveTask) -> None:
        """Count a task that is about to be leased against its limits, and take it out of the keyed queue."""
        state, extras = self._state, task.extras
        costs = iter(() if extras is None else extras.costs)
        for key in self.keys_of(task):
            key.running += 1
            cost = next(costs, UNIT_COST)
            if key.size.rate_count:
                key.count_start(task.updated_ms, state.clock_ms, cost)
                self.changed[key.id] = None
            if key.id[0] == FAIRNESS and key.waiting > 1:
                self._count_turn(key)
            elif key.closure is not None and key.closure.is_broken:
                probed = key.closure._replace(
                    probe_token=state.index, is_probing=True, has_saved_failure=False
                )
                self.set_closure(key, probed)
            if key.is_throttled or key.running >= key.size.concurrency > 0:
                self.reindex(key)
        if extras is not None and extras.flow is not None:
            self.dequeue(task)
            if extras.flow.debounce_ms:
                self._end_debounce(task)

    def _count_turn(self, key: Key) -> None:
        """Count a start for a fairness key, and send the key to the back once it has had its weight in
        starts.
        """
        self.changed[key.id] = None
        if self.weights and key.served + 1 < self.weights.get((QUEUE, *key.id[1:]), 1):
            key.served += 1
            key.turn = key.turn or 1
            return
        key.served = 0
        key.turn = self._state.next_sequence()
        for node in key.nodes.values():
            tree.refresh(node)

    def release(self, task: LiveTask, token: int) -> None:
        """Stop counting an ended lease against its limits.

        If it was a breaker's probe, another may follow, unless its outcome decides the breaker's state.
        """
        for key in self.keys_of(task):
            key.running -= 1
            if key.is_open:
                continue
            if key.closure is not None and key.closure.probe_token == token:
                self.set_closure(key, key.closure._replace(is_probing=False))
            elif not key.is_throttled or key.size.concurrency:
                self.reindex(key)

    def keep_order(self, task: LiveTask) -> None:
        """Reserve an ordered task's key for its next attempt."""
        extras, flow = flow_of(task)
        if flow.is_ordered and not (key := extras.keys[0]).owner:
            key.owner = task.task_id
            self.changed[key.id] = None
            self._update(key)

    def retain_order(self, task: LiveTask) -> bool:
        """Let a finished task keep its ordered key until `release_order`. Return False if it holds none."""
        extras, flow = flow_of(task)
        if not flow.is_ordered or (key := extras.keys[0]).owner != task.task_id:
            return False
        key.owner = ENDED_OWNER + task.task_id
        self.changed[key.id] = None
        return True

    def release_order(self, key_id: KeyId) -> None:
        key = self.keys[key_id]
        key.owner = b""
        self.changed[key_id] = None
        self._update(key)

    def remove(self, task: LiveTask) -> None:
        """Forget a finished task."""
        extras, flow = flow_of(task)
        if flow.debounce_ms:
            self._end_debounce(task)
        for key in extras.keys:
            key.tasks -= 1
            if key.owner == task.task_id:
                key.owner = b""
                self.changed[key.id] = None
            elif key.tasks:
                continue
            self._update(key)
        queue = task.policy.queue_type.queue
        if flow.fair_key and (left := self.fair_tasks.pop(queue) - 1):
            self.fair_tasks[queue] = left
        extras.keys = extras.costs = ()
        if task.state == COMPLETED and self._state.version < KEPT_FLOW_SPEC_VERSION:
            extras.flow = None

    def _end_debounce(self, task: LiveTask) -> None:
        """Free a task's debounce key.

        Later sends create a new task, even if this one is requeued or retried.
        """
        extras, flow = flow_of(task)
        del self.debounced[task.policy.queue_type.number, flow.debounce_key]
        extras.flow = flow.without_debounce()

    def keys_of(self, task: LiveTask) -> tuple[Key, ...]:
        """Return the task's own flow-control keys, followed by those of its queue and task type."""
        keys = () if task.extras is None else task.extras.keys
        return (*keys, *self.caps_of(task.policy.queue_type)) if self.caps else keys

    def must_start_at_once(self, task: LiveTask) -> bool:
        """Whether a task cannot be prefetched, because a rate or a breaker counts its lease as its start."""
        flow = None if task.extras is None else task.extras.flow
        if flow is not None and (flow.rate_count or flow.breaker):
            return True
        return bool(self.overrides) and any(key.size.rate_count for key in self.keys_of(task))

    def caps_of(self, queue_type: ReadyQueue) -> list[Key]:
        found = self.caps.get((QUEUE, queue_type.queue)), self.caps.get((TYPE, queue_type.task_type))
        return [cap for cap in found if cap is not None]

    # ------------------------------------------------------------ revoked leases

    def hold(self, task: LiveTask) -> tuple[KeyId, ...]:
        """Keep counting an ended lease against its concurrency limits, since its handler may still run.

        Returns the keys to pass to `free` later.
        """
        keys = [key for key in self.keys_of(task) if key.size.concurrency or key.is_cap]
        for key in keys:
            key.running += 1
            self._update(key)
        return tuple(key.id for key in keys)

    def free(self, key_ids: Iterable[KeyId]) -> None:
        for key_id in key_ids:
            # A cap may have been cleared since.
            if (key := self.keys.get(key_id)) is not None:
                key.running -= 1
                self._update(key)

    # ------------------------------------------------------------ overrides

    def set_override(self, scope: str, name: str, size: Size | None) -> None:
        """Set an override, or clear it with None."""
        before = tuple((one, old) for one in (LIMIT, TYPE) if (old := self.overrides.get((one, name))))
        is_change = size != self.overrides.get((scope, name))
        self._state.write(Table.META, f"{OVERRIDE_PREFIX}{scope}/{name}", size and (scope, name, size))
        cap_id = (scope, name, "")
        if size is None:
            self.overrides.pop((scope, name), None)
            if (cap := self.caps.get((scope, name))) is not None:
                self._update(cap)
        else:
            self.overrides[scope, name] = size
            if scope != LIMIT:
                self.get_or_create_cap(scope, name)
        if cap_id in self.keys and self.keys[cap_id].size != size:
            self._resize(self.keys[cap_id])
        if scope == TYPE:
            self._share_burst(name)
        if is_change and scope != QUEUE:
            self._begin_resize(name, before)

    def set_key_override(self, target: OverrideId, size: Size | None, weight: int) -> None:
        """Set the override of one key of a limit or of one fairness key, or clear it with None."""
        scope, name, text = target
        key_ids = [(role, name, text) for role in ((FAIRNESS,) if scope == QUEUE else RESIZABLE_ROLES)]
        keys = [self.keys[key_id] for key_id in key_ids if key_id in self.keys]
        for key in keys:
            self._catch_up(key)
        row = size and (scope, name, size, text, weight)
        self._state.write(Table.META, f"{OVERRIDE_PREFIX}{scope}/{name}\n{text}", row)
        self.overrides.pop(target, None)
        self.weights.pop(target, None)
        if size is not None:
            self.overrides[target] = size
        if weight:
            self.weights[target] = weight
        for key in keys:
            (self._resize_tenant if scope == QUEUE else self._resize)(key)

    def _resize_tenant(self, key: Key) -> None:
        """Apply a changed or cleared override to a fairness key."""
        if key.size != effective_size(key, self.overrides):
            key.turn = key.turn or 1
            self._resize(key)

    def _share_burst(self, task_type: str) -> None:
        """Copy the burst of a task type's own rate to an override of the whole type, which would lose it."""
        cap, own = self.caps.get((TYPE, task_type)), self.keys.get((RATE, task_type, ""))
        if cap is not None and own is not None and self._state.version >= MERGED_OVERRIDE_VERSION:
            cap.declared = own.declared
            self._resize(cap)

    def get_or_create_cap(self, scope: str, name: str) -> Key:
        """Return the key that limits a whole queue or task type, and create it if needed.

        It lasts while it has an override or a pause, so the caller must give a new one either.
        """
        cap = self.caps.get((scope, name))
        if cap is None:
            cap = self.caps[scope, name] = self.register(Key((scope, name, "")))
            cap.running = sum(
                queue_type.counts[IN_PROGRESS] for queue_type in self.queue_types_of(cap)
            ) + sum(cap.id in held for one in self._state.sessions.values() for held in one.revoked.values())
            cap.running += self.abandoned[cap.id]
        return cap

    def queue_types_of(self, cap: Key) -> Collection[ReadyQueue]:
        scope, name, _ = cap.id
        queue, task_type = (name, "") if scope == QUEUE else ("", name)
        return self._state.find_queue_types(queue, task_type)

    def update_target(self, target: Target) -> None:
        """Stop or resume dispatching a queue or task type, after its pause or limit has changed."""
        cap = self.caps.get(target)
        if (cap is not None and not cap.is_open) or (target[0] == QUEUE and target[1] in self._state.pauses):
            self.closed[target] = None
        elif target in self.closed:
            del self.closed[target]
            for group in self._state.groups.values():
                if group.candidates.reopen(target):
                    group.wake()

    # ------------------------------------------------------------ resizes

    def _begin_resize(self, name: str, before: tuple[tuple[str, Size], ...]) -> None:
        state = self._state
        if name in self.resizes:
            before = self.resizes[name].before
        self.resizes[name] = Resize(name, state.clock_ms, (RESIZABLE_ROLES[0], name, ""), before)
        if state.version < SLICED_RESIZE_VERSION:
            self._advance_resize(name, len(self.keys) + 1)
        else:
            self._write_resize(name)

    def run_resizes(self) -> None:
        """Apply changed overrides to the next TICK_TASKS_MAX keys, in order of name and id."""
        budget = TICK_TASKS_MAX
        for name in sorted(self.resizes):
            budget -= self._advance_resize(name, budget) or 1
            self._write_resize(name)
            if not budget:
                break

    def _advance_resize(self, name: str, budget: int) -> int:
        """Apply a limit's changed override to up to `budget` more keys, and return how many were visited."""
        resize = self.resizes[name]
        key_ids: list[KeyId] = []
        for role in RESIZABLE_ROLES:
            start = max(resize.cursor, (role, name, ""))
            key_ids += self.key_ids.page(start, budget + 1 - len(key_ids), end=(role, name + "\0", ""))
        for key_id in key_ids[:budget]:
            if self._is_outdated(key := self.keys[key_id]):
                self._update(key)
        if len(key_ids) > budget:
            self.resizes[name] = resize._replace(cursor=key_ids.pop())
        else:
            del self.resizes[name]
        return len(key_ids)

    def _write_resize(self, name: str) -> None:
        self._state.write(Table.META, RESIZE_PREFIX + name, self.resizes.get(name))

    def has_outdated_key(self, task: LiveTask) -> bool:
        """Whether an override has yet to reach one of the task's keys. It must not start until then."""
        return task.extras is not None and any(map(self._is_outdated, task.extras.keys))

    def resize_keys_of(self, task: LiveTask) -> None:
        for key in flow_of(task)[0].keys:
            self._update(key)

    def _is_outdated(self, key: Key) -> bool:
        return key.id[1] in self.resizes and key.size != effective_size(key, self.overrides)

    def _catch_up(self, key: Key) -> None:
        """Apply a changed override to a key that it has not reached yet, as of the time of the change."""
        if self._is_outdated(key):
            size = effective_size(key, self.overrides)
            self._set_size(key, size, self.resizes[key.id[1]].since_ms)

    def _set_size(self, key: Key, size: Size, since_ms: int) -> None:
        state = self._state
        key.resize(size, since_ms, state.clock_ms, keeps_tokens=state.version >= KEPT_TOKENS_VERSION)
        self.changed[key.id] = None

    # ------------------------------------------------------------ keys

    def register(self, key: Key) -> Key:
        self.keys[key.id] = key
        self.key_ids.add(key.id)
        if key.closure is not None:
            self._count_closed(key, 1)
        if key.reservation is not None:
            self.reservations += 1
        return key

    def set_closure(self, key: Key, closure: Closure) -> None:
        self._replace_closure(key, closure)
        self._update(key)

    def _replace_closure(self, key: Key, closure: Closure) -> None:
        self._count_closed(key, -1)
        key.closure = None if closure == NO_CLOSURE else closure
        self._count_closed(key, 1)
        self.changed[key.id] = None

    def _count_closed(self, key: Key, change: int) -> None:
        if key.closure is not None and (label := key.closure.label):
            role, name, text = key.id
            (self.closed_ids.add if change > 0 else self.closed_ids.discard)((name, text, role))
            self.closed_counts[label] += change

    def reserve(self, key: Key, reservation: Reservation | None) -> None:
        """Reserve a rate's next tokens for a costly task or, with None, end the reservation."""
        self.reservations += (reservation is not None) - (key.reservation is not None)
        key.reservation = reservation
        key.is_throttled = key.opens_us > self._state.clock_ms * 1000
        self.changed[key.id] = None
        self.reindex(key)

    def _forget(self, key: Key) -> None:
        del self.keys[key.id]
        self.key_ids.discard(key.id)
        if key.due_ms:
            self.timers.discard((key.due_ms, key.id))
        if key.turn or key.id[0] not in (FAIRNESS, BREAKER):
            self.changed[key.id] = None
        if key.is_cap:
            del self.caps[key.id[:2]]
            self.update_target(key.id[:2])

    def _resize(self, key: Key) -> None:
        size = effective_size(key, self.overrides) if self.overrides else key.declared
        self._set_size(key, size, self._state.clock_ms)
        self._update(key)

    def _update(self, key: Key) -> None:
        """Process a change to a key, and forget the key if it is idle."""
        if self.resizes:
            self._catch_up(key)
        if key.tasks or key.closure is not None or self._is_needed(key):
            self.reindex(key)
        else:
            self._forget(key)

    def _is_needed(self, key: Key) -> bool:
        if key.is_cap:
            return key.id[:2] in self.overrides
        return bool(key.running or key.owner) or key.arrival_us > self._state.clock_ms * 1000

    def reindex(self, key: Key) -> None:
        """Recompute a key's timer, and whether its pending tasks are eligible to start."""
        if (key.arrival_us or key.due_ms or key.closure) and (due_ms := key.timer_ms()) != key.due_ms:
            if key.due_ms:
                self.timers.discard((key.due_ms, key.id))
            key.due_ms = due_ms
            if due_ms:
                self.timers.add((due_ms, key.id))
        is_open = key.admits(None)
        if is_open != key.is_open:
            key.is_open = is_open
            for node in key.nodes.values():
                tree.refresh(node)
            if key.is_cap:
                self.update_target(key.id[:2])
        owner = self._state.live_tasks.get(key.owner) if key.owner else None
        if owner is not None and (leaf := owner.policy.queue_type.keyed.get(owner.seq)) is not None:
            tree.set_visible(leaf, key.admits(key.owner))

    # ------------------------------------------------------------ timers and rows

    def next_due_ms(self) -> int | None:
        first = self.timers.first()
        return None if first is None else first[0]

    def run_timers(self) -> None:
        """Reopen or forget up to TICK_TASKS_MAX keys, in order of time and id."""
        budget = TICK_TASKS_MAX
        while budget and (first := self.timers.first()) is not None and first[0] <= self._state.clock_ms:
            budget -= 1
            self.timers.discard(first)
            key = self.keys[first[1]]
            key.due_ms, key.is_throttled = 0, False
            if key.reservation is not None:
                key.reservation = key.reservation._replace(cost=0)
            if (closure := key.closure) is not None:
                # Without a time to reopen, this is the timer that forgets an unused breaker.
                self._replace_closure(key, closure._replace(until_ms=0) if closure.until_ms else NO_CLOSURE)
            self.changed[key.id] = None
            self._update(key)

    def write_rows(self) -> None:
        """Write the changed keys' rows, sorted, because a restored node visits keys in a different order."""
        for key_id in sorted(self.changed):
            key = self.keys.get(key_id)
            # A row that has a size keeps it right, since every change of size rewrites the row.
            row = None if key is None else key.record(with_size=key_id[1] in self.resizes)
            self._state.write(Table.META, row_name(key_id), row)
        self.changed.clear()


def flow_of(task: LiveTask) -> tuple[TaskExtras, FlowSpec]:
    extras = task.extras
    assert extras is not None and extras.flow is not None, "the task uses flow control"
    return extras, extras.flow
