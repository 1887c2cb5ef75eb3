"""Checks the keys and the keyed queues against a recount from the tasks."""

from collections import Counter

from tq.broker.machine.flow.control import flow_of
from tq.broker.machine.flow.keys import NO_CLOSURE, QUEUE, Key, KeyId, effective_size
from tq.broker.machine.flow.tree import not_before
from tq.broker.machine.ready_queue import rank_of
from tq.broker.machine.records import LiveTask
from tq.broker.machine.state import MachineState
from tq.model.task import PENDING


def check_flow(state: MachineState) -> None:
    keyed = [task for task in state.live_tasks.values() if task.extras and task.extras.flow]
    _check_keys(state, keyed)
    _check_closures(state)
    pending = [task for task in keyed if task.state == PENDING]
    _check_roots(state, pending)
    leaves = [leaf.task for queue_type in state.queue_types.values() for leaf in queue_type.keyed.values()]
    assert sorted(map(id, leaves)) == sorted(map(id, pending)), "exactly the pending keyed tasks are queued"
    assert state.flow.pending == len(pending), "the pending keyed tasks are counted"
    fair = Counter(task.policy.queue_type.queue for task in keyed if flow_of(task)[1].fair_key)
    assert dict(state.flow.fair_tasks) == dict(fair), "the tasks with a fairness key are counted"
    debounced = [task.task_id for task in keyed if flow_of(task)[1].debounce_ms]
    assert sorted(state.flow.debounced.values()) == sorted(debounced), "a debounce key has one task"


def _check_keys(state: MachineState, keyed: list[LiveTask]) -> None:
    flow = state.flow
    named = [(key, task) for task in keyed for key in flow_of(task)[0].keys]
    assert all(flow.keys[key.id] is key for key, _ in named), "the keys of live tasks are registered"
    tasks = Counter(key.id for key, _ in named)
    waiting = Counter(key.id for key, task in named if task.state == PENDING)
    running: Counter[KeyId] = Counter()
    for session in state.sessions.values():
        running.update(key.id for task_id in session.held for key in flow.keys_of(state.live_tasks[task_id]))
        running.update(key_id for held in session.revoked.values() for key_id in held)
        running.update(key_id for _, held in session.abandoned.values() for key_id in held)
    timers = sorted((key.due_ms, name) for name, key in flow.keys.items() if key.due_ms)
    assert list(flow.timers) == timers, "exactly the keys that are due have timers"
    assert list(flow.key_ids) == sorted(flow.keys), "the ids of the keys are in order"
    closed = {(QUEUE, queue) for queue in state.pauses}
    closed |= {target for target, cap in flow.caps.items() if not cap.is_open}
    assert flow.closed.keys() == closed, "a target is closed if it is paused or its cap is closed"
    for name, key in flow.keys.items():
        counts = tasks[name], waiting[name], running[name]
        assert (key.tasks, key.waiting, key.running) == counts, f"counts of {name}"
        is_ahead = name[1] in flow.resizes and name >= flow.resizes[name[1]].cursor and not key.is_cap
        assert is_ahead or key.size == effective_size(key, flow.overrides), f"size of {name}"
        assert key.due_ms == key.timer_ms(), f"timer of {name}"
        assert key.tasks or key.running or key.due_ms or key.is_cap or key.owner, (
            f"{name} is idle and in memory"
        )
        assert key.waiting or not key.nodes, f"{name} has nodes without tasks"
        assert key.is_open == _admits(key, None), f"{name} is open if and only if it admits a task"


def _check_closures(state: MachineState) -> None:
    flow = state.flow
    labels = {key.id: key.closure.label for key in flow.keys.values() if key.closure and key.closure.label}
    assert list(flow.closed_ids) == sorted((*key_id[1:], key_id[0]) for key_id in labels), (
        "closed keys are listed"
    )
    assert +flow.closed_counts == Counter(labels.values()), "closed keys are counted"
    leases = {
        (key, task.lease.token)
        for task in state.live_tasks.values()
        if task.lease
        for key in flow.keys_of(task)
    }
    reserved = [(key, key.reservation) for key in flow.keys.values() if key.reservation]
    assert flow.reservations == len(reserved), "reservations are counted"
    for key, reservation in reserved:
        task = state.live_tasks[reservation.task_id]
        assert task.state == PENDING and key in flow.keys_of(task), f"a pending task has reserved {key.id}"
        assert key.is_throttled or not reservation.cost, f"{key.id} is closed while it saves up"
    for key in flow.keys.values():
        closure = key.closure or NO_CLOSURE
        has_probe = closure.is_broken and (key, closure.probe_token) in leases
        assert closure.is_probing == has_probe, f"the probe of {key.id} runs"
        assert not key.is_cap or key.closure or key.id[:2] in flow.overrides, f"{key.id} has no purpose"


def _check_roots(state: MachineState, pending: list[LiveTask]) -> None:
    flow = state.flow
    ranks: dict[tuple[int, bool], list[int]] = {}
    for task in pending:
        extras, spec = flow_of(task)
        eligible = ranks.setdefault((task.policy.queue_type.number, bool(spec.fair_key)), [])
        if all(_admits(key, task.task_id) for key in extras.keys):
            eligible.append(not_before(rank_of(task), extras.keys[-1].turn if spec.fair_key else 0))
    assert ranks.keys() == flow.roots.keys(), "a root has pending tasks"
    for name, root in flow.roots.items():
        assert root.rank == min(ranks[name], default=None), "a root offers its best eligible task"
    assert len(flow.ready) == sum(map(bool, ranks.values())), "ready roots are listed"


def _admits(key: Key, task_id: bytes | None) -> bool:
    closure = key.closure or NO_CLOSURE
    is_closed = key.is_full or key.is_throttled or closure.until_ms or closure.is_probing
    return not is_closed and key.owner in (b"", task_id)
