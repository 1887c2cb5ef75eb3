"""Commands that set operator overrides, reopen keys and set a session's queue weights."""

from __future__ import annotations

from tq.broker.machine.commands import ReopenKeys, SetOverride, SetQueueWeights
from tq.broker.machine.flow.closures import reopen
from tq.broker.machine.flow.keys import Size
from tq.broker.machine.sessions import NO_SESSION
from tq.broker.machine.state import CommandHandlers, MachineState
from tq.errors import BadRequest, LeaseLost
from tq.messages import Done, Reopened

OVERRIDES_MAX = 1_000


def set_override(state: MachineState, command: SetOverride) -> Done | BadRequest:
    scope, name, concurrency, rate_count, rate_period_ms, rate_burst = command
    overrides = state.flow.overrides
    if not concurrency and not rate_count:
        state.flow.set_override(scope, name, None)
    elif len(overrides) >= OVERRIDES_MAX and (scope, name) not in overrides:
        return BadRequest(f"{OVERRIDES_MAX} overrides are set, which is the limit; clear one first")
    else:
        state.flow.set_override(scope, name, Size(concurrency, rate_count, rate_period_ms, rate_burst))
    return Done()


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
