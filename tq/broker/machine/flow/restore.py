"""Rebuilds flow control from its rows and the live tasks."""

from typing import Any

from tq.broker.machine.flow.keys import (
    KEY_PREFIX,
    OVERRIDE_PREFIX,
    RESIZE_PREFIX,
    UNLIMITED,
    Resize,
    Size,
    effective_size,
    key_from_record,
)
from tq.broker.machine.old_data import FLOW_CONTROL_VERSION
from tq.broker.machine.state import MachineState

FLOW_PREFIXES = (KEY_PREFIX, OVERRIDE_PREFIX, RESIZE_PREFIX)


def restore_flow_row(state: MachineState, name: str, record: Any) -> None:
    flow = state.flow
    if name.startswith(OVERRIDE_PREFIX):
        target = (*record[:2], *record[3:4])
        flow.overrides[target] = Size(*record[2])
        if any(record[4:]):
            flow.weights[target] = record[4]
        return
    if name.startswith(RESIZE_PREFIX):
        before = tuple((scope, Size(*size)) for scope, size in record[3])
        flow.resizes[record[0]] = Resize(record[0], record[1], tuple(record[2]), before)
        return
    key = flow.register(key_from_record(record))
    if key.is_cap:
        flow.caps[key.id[:2]] = key


def rebuild_keys(state: MachineState) -> None:
    """Recount the users of every key. Call before pending tasks are queued."""
    flow = state.flow
    if state.version < FLOW_CONTROL_VERSION:
        return
    of_keys = {target: size for target, size in flow.overrides.items() if target[2:]}
    earlier = {
        name: of_keys | {(scope, name): size for scope, size in resize.before}
        for name, resize in flow.resizes.items()
    }
    for key in flow.keys.values():
        resize = None if key.is_cap else flow.resizes.get(key.id[1])
        if resize is None:
            key.size = effective_size(key, flow.overrides)
        elif key.size == UNLIMITED:
            key.size = effective_size(key, earlier[resize.name])
    for task in state.live_tasks.values():
        if task.extras is not None and task.extras.flow is not None:
            flow.add(task, is_new=False)
        if task.lease is not None:
            for key in flow.keys_of(task):
                key.running += 1
    for session in state.sessions.values():
        for held in session.revoked.values():
            for key_id in held:
                if key_id in flow.keys:
                    flow.keys[key_id].running += 1
    for key in flow.keys.values():
        key.running += flow.abandoned[key.id]
        flow.reindex(key)
