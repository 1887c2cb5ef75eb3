"""Rebuilds flow control from its rows and the live tasks."""

from __future__ import annotations

from typing import Any

from tq.broker.machine.flow.keys import KEY_PREFIX, OVERRIDE_PREFIX, Size, effective_size, key_from_record
from tq.broker.machine.state import MachineState

FLOW_PREFIXES = (KEY_PREFIX, OVERRIDE_PREFIX)


def restore_flow_row(state: MachineState, name: str, record: Any) -> None:
    flow = state.flow
    if name.startswith(OVERRIDE_PREFIX):
        flow.overrides[record[0], record[1]] = Size(*record[2])
        return
    key = key_from_record(record)
    flow.keys[key.id] = key
    if key.is_cap:
        flow.caps[key.id[:2]] = key


def rebuild_keys(state: MachineState) -> None:
    """Recount the users of every key. Call before pending tasks are queued."""
    flow = state.flow
    if state.version == 1:
        return
    for key in flow.keys.values():
        key.size = effective_size(key, flow.overrides)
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
        flow.reindex(key)
