"""Commands that set operator overrides, reopen keys and set a session's queue weights."""

from tq.broker.machine.commands import ReopenKeys, SetOverride, SetQueueWeights
from tq.broker.machine.flow.closures import pause_type, reopen, resume_type
from tq.broker.machine.flow.keys import TYPE, UNLIMITED, OverrideId, Size
from tq.broker.machine.old_data import MERGED_OVERRIDE_VERSION
from tq.broker.machine.sessions import NO_SESSION
from tq.broker.machine.state import CommandHandlers, MachineState
from tq.errors import BadRequest, LeaseLost
from tq.messages import Done, Reopened, SetLimit

OVERRIDES_MAX = 1_000
CAPS_MAX = 2 * OVERRIDES_MAX


def set_override(state: MachineState, command: SetOverride) -> Done | BadRequest:
    if command.paused is not None:
        return _set_type_pause(state, command)
    flow, target = state.flow, target_of(command)
    if state.version >= MERGED_OVERRIDE_VERSION:
        size, weight = _merge(flow.overrides.get(target, UNLIMITED), flow.weights.get(target, 0), command)
    else:
        size, weight = Size(*command[2:6]) if command.concurrency or command.rate_count else UNLIMITED, 0
    is_set = size != UNLIMITED or bool(weight)
    if is_set and len(flow.overrides) >= OVERRIDES_MAX and target not in flow.overrides:
        return BadRequest(f"{OVERRIDES_MAX} overrides are set, which is the limit; clear one first")
    if command.key:
        flow.set_key_override(target, size if is_set else None, weight)
    else:
        flow.set_override(command.scope, command.name, size if is_set else None)
    return Done()


def _set_type_pause(state: MachineState, command: SetOverride) -> Done | BadRequest:
    if not command.paused:
        resume_type(state, command.name)
    elif len(state.flow.caps) >= CAPS_MAX and (TYPE, command.name) not in state.flow.caps:
        return BadRequest(
            f"{CAPS_MAX} queues and types are limited or paused, which is the limit; resume one"
        )
    else:
        pause_type(state, command.name, command.reason)
    return Done()


def target_of(command: SetOverride) -> OverrideId:
    return (command.scope, command.name, command.key) if command.key else (command.scope, command.name)


def _merge(old: Size, old_weight: int, command: SetOverride) -> tuple[Size, int]:
    new = SetLimit(*command).values
    count = new.get("rate", old.rate_count)
    period_ms = command.rate_period_ms if "rate" in new else old.rate_period_ms
    burst = new.get("burst", old.overridden_burst)
    size = Size(new.get("concurrency", old.concurrency), count, count and period_ms, burst)
    return size, new.get("weight", old_weight)


def reopen_keys(state: MachineState, command: ReopenKeys) -> Reopened:
    return reopen(state, command.name, command.key)


def set_queue_weights(state: MachineState, command: SetQueueWeights) -> Done | LeaseLost:
    session = state.sessions.get(command.session_id)
    if session is None:
        return LeaseLost(NO_SESSION)
    session.set_weights(dict(command.weights))
    state.changed_sessions[session.session_id] = session
    return Done()


HANDLERS: CommandHandlers = {
    SetOverride: set_override,
    ReopenKeys: reopen_keys,
    SetQueueWeights: set_queue_weights,
}
