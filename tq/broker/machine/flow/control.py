"""Keeps the keys and the keyed queues in step with the life cycle of tasks."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from operator import attrgetter
from typing import TYPE_CHECKING

from tq.broker.machine.candidates import FAIR, Target
from tq.broker.machine.commands import TICK_TASKS_MAX
from tq.broker.machine.flow import tree
from tq.broker.machine.flow.keys import (
    ENDED_OWNER,
    FAIRNESS,
    LIMIT,
    OVERRIDE_PREFIX,
    QUEUE,
    RESIZABLE_ROLES,
    RESIZE_PREFIX,
    TYPE,
    Key,
    KeyId,
    Resize,
    Size,
    declared_keys,
    effective_size,
    row_name,
)
from tq.broker.machine.ready_queue import ReadyQueue
from tq.broker.machine.records import LiveTask, TaskExtras
from tq.broker.machine.sorted_set import SortedSet
from tq.broker.tables import Table
from tq.task import COMPLETED, IN_PROGRESS, FlowSpec

if TYPE_CHECKING:
    from tq.broker.machine.state import MachineState

SLICED_RESIZE_VERSION = 3
"""From this version, an override reaches the keys of a limit over several entries."""
_task_count = attrgetter("tasks")


class FlowControl:
    """keys: those in use, caps included.
    key_ids: their ids in order.
    caps: by (scope, name). closed: the queues and task types that a pause or a closed cap holds.
    resizes: by the name of the limit.
    roots: by (kind number, whether its tasks have fairness keys). ready: those with an eligible task.
    debounced: (kind number, debounce key) -> the id of the task that collects the sends.
    changed: keys whose rows this entry must write.
    redeclared: (task type, limit, old size, new size) of the latest change by a task, for the broker's log.
    pending, collapsed: the pending keyed tasks, and the sends collapsed by this process, for metrics.
    """

    def __init__(self, state: MachineState) -> None:
        self._state = state
        self.keys: dict[KeyId, Key] = {}
        self.caps: dict[tuple[str, str], Key] = {}
        self.closed: dict[Target, None] = {}
        self.key_ids: SortedSet[KeyId] = SortedSet()
        self.resizes: dict[str, Resize] = {}
        self.overrides: dict[tuple[str, str], Size] = {}
        self.roots: dict[tuple[int, bool], tree.Root] = {}
        self.ready: dict[tree.Root, None] = {}
        self.debounced: dict[tuple[int, str], bytes] = {}
        self.timers: SortedSet[tuple[int, KeyId]] = SortedSet()
        self.changed: dict[KeyId, None] = {}
        self.redeclared: tuple[str, str, Size, Size] | None = None
        self.pending = self.collapsed = 0

    # ------------------------------------------------------------ tasks

    def add(self, task: LiveTask, *, is_new: bool) -> None:
        """Count a task that became live. A new task sets the sizes of its keys; a retried one does not."""
        extras, flow = flow_of(task)
        kind = task.policy.kind
        keys = []
        for key_id, declared in declared_keys(flow, kind.queue, kind.task_type):
            key = self.keys.get(key_id)
            is_first = key is None
            if key is None:
                key = self.register(Key(key_id))
            key.tasks += 1
            if (is_new or is_first) and key.declared != declared:
                if self.resizes:
                    self._catch_up(key)
                if not is_first:
                    self.redeclared = kind.task_type, key_id[1], key.declared, declared
                key.declared = declared
                self._resize(key)
            elif key.due_ms:
                self._update(key)
            keys.append(key)
        extras.keys = tuple(keys)
        if flow.debounce_ms:
            self.debounced[kind.number, flow.debounce_key] = task.task_id

    def enqueue(self, task: LiveTask) -> None:
        """Queue a pending task. Keys with more tasks go nearer the root, so that each has few nodes."""
        extras, flow = flow_of(task)
        kind, keys = task.policy.kind, extras.keys
        name = kind.number, bool(flow.fair_key)
        root = self.roots.get(name)
        if root is None:
            root = self.roots[name] = tree.Root(kind, name[1], self.ready)
        self.pending += 1
        for key in keys:
            key.waiting += 1
        # An owner bypasses its key, which is closed to all other tasks.
        is_owner = flow.is_ordered and keys[0].owner == task.task_id
        path: Sequence[Key] = keys[1:] if is_owner else keys
        if len(path) > 1:
            path = sorted(path, key=_task_count, reverse=True)
        leaf = kind.keyed[task.seq] = tree.attach(root, path, task)
        tree.set_visible(leaf, not (is_owner and keys[0].is_full))

    def dequeue(self, task: LiveTask) -> None:
        assert task.extras is not None, "a keyed task has extras"
        kind = task.policy.kind
        self.pending -= 1
        for key in task.extras.keys:
            key.waiting -= 1
        if (emptied := tree.detach(kind.keyed.pop(task.seq))) is not None:
            del self.roots[kind.number, emptied.category == FAIR]

    def start(self, task: LiveTask) -> None:
        """Charge the keys and caps of a task that is about to be leased, and dequeue it if it is keyed."""
        state = self._state
        for key in self.keys_of(task):
            key.running += 1
            if key.size.rate_count:
                key.count_start(task.updated_ms, state.clock_ms)
                self.changed[key.id] = None
            elif key.id[0] == FAIRNESS and key.waiting > 1:
                key.turn = state.next_sequence()
                self.changed[key.id] = None
                for node in key.nodes.values():
                    tree.refresh(node)
            if key.is_throttled or key.running >= key.size.concurrency > 0:
                self.reindex(key)
        if task.extras is not None and task.extras.flow is not None:
            self.dequeue(task)
            if task.extras.flow.debounce_ms:
                self._end_debounce(task)

    def release(self, task: LiveTask) -> None:
        """Free the places of a lease."""
        for key in self.keys_of(task):
            key.running -= 1
            if not key.is_open:
                self.reindex(key)

    def keep_order(self, task: LiveTask) -> None:
        """Reserve an ordered task's key for its next attempt."""
        extras, flow = flow_of(task)
        if flow.is_ordered and not (key := extras.keys[0]).owner:
            key.owner = task.task_id
            self.changed[key.id] = None
            self._update(key)

    def retain_order(self, task: LiveTask) -> bool:
        """Keep a finished task's ordered key closed until `release_order`. Return False if it owns none."""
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
        extras.keys = ()
        if task.state == COMPLETED and self._state.version < 3:
            extras.flow = None  # from version 3 it is kept, so that the task can be cloned

    def _end_debounce(self, task: LiveTask) -> None:
        """Later sends create a new task, even if this one is requeued or retried."""
        extras, flow = flow_of(task)
        del self.debounced[task.policy.kind.number, flow.debounce_key]
        extras.flow = flow._replace(debounce_ms=0, debounce_key="", debounce_max_wait_ms=0)

    def keys_of(self, task: LiveTask) -> tuple[Key, ...]:
        """Return the task's own keys, then the caps that apply to it."""
        keys = () if task.extras is None else task.extras.keys
        return (*keys, *self.caps_of(task.policy.kind)) if self.caps else keys

    def has_rate(self, task: LiveTask) -> bool:
        flow = None if task.extras is None else task.extras.flow
        if flow is not None and flow.rate_count:
            return True
        return bool(self.caps) and any(cap.size.rate_count for cap in self.caps_of(task.policy.kind))

    def caps_of(self, kind: ReadyQueue) -> list[Key]:
        found = self.caps.get((QUEUE, kind.queue)), self.caps.get((TYPE, kind.task_type))
        return [cap for cap in found if cap is not None]

    # ------------------------------------------------------------ revoked leases

    def hold(self, task: LiveTask) -> tuple[KeyId, ...]:
        """Keep the places of a revoked lease, whose handler may still run. Returns what to `free` later."""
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
            if self.caps.pop((scope, name), None) is not None:
                self._forget(self.keys[cap_id])
                self.update_target((scope, name))
        else:
            self.overrides[scope, name] = size
            if scope != LIMIT and cap_id not in self.keys:
                cap = self.caps[scope, name] = self.register(Key(cap_id))
                cap.running = sum(kind.counts[IN_PROGRESS] for kind in self.kinds_of(cap)) + sum(
                    cap_id in held for one in self._state.sessions.values() for held in one.revoked.values()
                )
        if cap_id in self.keys and self.keys[cap_id].size != size:
            self._resize(self.keys[cap_id])
        if is_change and scope != QUEUE:
            self._begin_resize(name, before)

    def kinds_of(self, cap: Key) -> Collection[ReadyQueue]:
        scope, name, _ = cap.id
        return self._state.find_kinds(name, "") if scope == QUEUE else self._state.find_kinds("", name)

    def update_target(self, target: Target) -> None:
        """Call when a pause or a cap changes."""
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
        """Visit up to TICK_TASKS_MAX keys, in order of name and id."""
        budget = TICK_TASKS_MAX
        for name in sorted(self.resizes):
            budget -= self._advance_resize(name, budget) or 1
            self._write_resize(name)
            if not budget:
                break

    def _advance_resize(self, name: str, budget: int) -> int:
        """Return the number of keys visited."""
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
        """Give a key the size that it would have had since the override changed."""
        if self._is_outdated(key):
            size = effective_size(key, self.overrides)
            key.resize(size, self.resizes[key.id[1]].since_ms, self._state.clock_ms)
            self.changed[key.id] = None

    # ------------------------------------------------------------ keys

    def register(self, key: Key) -> Key:
        self.keys[key.id] = key
        self.key_ids.add(key.id)
        return key

    def _forget(self, key: Key) -> None:
        del self.keys[key.id]
        self.key_ids.discard(key.id)
        if key.due_ms:
            self.timers.discard((key.due_ms, key.id))
        if key.turn or key.id[0] != FAIRNESS:
            self.changed[key.id] = None

    def _resize(self, key: Key) -> None:
        size = effective_size(key, self.overrides) if self.overrides else key.declared
        key.resize(size, self._state.clock_ms, self._state.clock_ms)
        self.changed[key.id] = None
        self._update(key)

    def _update(self, key: Key) -> None:
        """Call after any change to a key. Forgets it if it is idle."""
        if self.resizes:
            self._catch_up(key)
        if (
            key.tasks
            or key.running
            or key.is_cap
            or key.owner
            or key.arrival_us > self._state.clock_ms * 1000
        ):
            self.reindex(key)
        else:
            self._forget(key)

    def reindex(self, key: Key) -> None:
        """Derive the key's timer, and the visibility of its tasks, from its stored state."""
        if key.arrival_us and (due_ms := key.timer_ms()) != key.due_ms:
            if key.due_ms:
                self.timers.discard((key.due_ms, key.id))
            key.due_ms = due_ms
            if due_ms:
                self.timers.add((due_ms, key.id))
        is_open = not (key.is_throttled or key.owner or key.is_full)
        if is_open != key.is_open:
            key.is_open = is_open
            for node in key.nodes.values():
                tree.refresh(node)
            if key.is_cap:
                self.update_target(key.id[:2])
        owner = self._state.live_tasks.get(key.owner) if key.owner else None
        if owner is not None and (leaf := owner.policy.kind.keyed.get(owner.seq)) is not None:
            tree.set_visible(leaf, not key.is_full)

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
            self.changed[key.id] = None
            self._update(key)

    def write_rows(self) -> None:
        """Sorted, because a restored node visits keys in a different order."""
        for key_id in sorted(self.changed):
            key = self.keys.get(key_id)
            row = None if key is None else key.record()
            # A row that has a size keeps it right, since every change of size rewrites the row.
            if key is not None and row is not None and key_id[1] in self.resizes:
                row = (*row, key.size)
            self._state.write(Table.META, row_name(key_id), row)
        self.changed.clear()


def flow_of(task: LiveTask) -> tuple[TaskExtras, FlowSpec]:
    extras = task.extras
    assert extras is not None and extras.flow is not None, "the task uses flow control"
    return extras, extras.flow
