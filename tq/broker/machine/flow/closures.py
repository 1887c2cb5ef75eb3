"""Pauses and breakers, which stop a key's tasks until a time.

A tripped key then admits one probe at a time.
"""

from tq.broker.machine.commands import TICK_TASKS_MAX
from tq.broker.machine.effects import RecallTasks
from tq.broker.machine.flow.control import flow_of
from tq.broker.machine.flow.keys import BREAKER, CONCURRENCY, FAIRNESS, NO_CLOSURE, RATE, TYPE, Closure, Key
from tq.broker.machine.old_data import PROBE_STEPS_VERSION
from tq.broker.machine.records import Lease, LiveTask
from tq.broker.machine.state import MachineState
from tq.messages import Reopened
from tq.messages.flow import UNTIL_RESUMED_MS
from tq.model.task import PAUSE_ALL, BreakerSpec

BREAKER_IDLE_MS = 3_600_000
"""How long after its last failure and cooldown a breaker without tasks is forgotten."""
OUTAGE_MS_MAX = 86_400_000
"""How long a breaker can stay tripped before its tasks' failures use retries again.

A task's bug looks like an outage, and must end too.
"""
PROBES_IN_TURN, COOLDOWNS_SKIPPED_MAX = 3, 10
"""How many failed breaker probes make a task sit out cooldowns, and the most that it sits out.

Other tasks can then be the probe.
"""


def pause(state: MachineState, task: LiveTask, name: str, delay_ms: int) -> None:
    """Pause the task's limits of this name for `delay_ms`, or its task type if there is no such limit.

    Call this before the lease is released. The longest pause wins.
    """
    if not delay_ms:
        return
    keys = _named(task, name) if name != PAUSE_ALL else [key for key in _limits(task) if key.id[0] == RATE]
    for key in keys or [state.flow.get_or_create_cap(TYPE, task.policy.queue_type.task_type)]:
        _close(state, key, key.closure or NO_CLOSURE, delay_ms, leases=key.running - 1)


def pause_type(state: MachineState, task_type: str, reason: str) -> None:
    """Pause all tasks of a type for an operator, until `resume_type`."""
    cap = state.flow.get_or_create_cap(TYPE, task_type)
    _close(state, cap, Closure(reason=reason), UNTIL_RESUMED_MS - state.clock_ms, leases=cap.running)


def resume_type(state: MachineState, task_type: str) -> None:
    if (cap := state.flow.caps.get((TYPE, task_type))) is not None:
        state.flow.set_closure(cap, NO_CLOSURE)


def can_pause(task: LiveTask, name: str) -> bool:
    return name == PAUSE_ALL or bool(_named(task, name))


def describe_unknown_limit(task: LiveTask, name: str) -> str:
    names = list(dict.fromkeys(key.id[1] for key in _limits(task)))
    paused = "all its rates were" if any(key.id[0] == RATE for key in _limits(task)) else "its task type was"
    advice = f"write pause=True or name one of {', '.join(map(repr, names))}" if names else "write pause=True"
    return (
        f"pause={name!r} names none of this task's limits, so {paused} paused instead;"
        f" {advice}, or send it with a limit such as Rate('10/s', name={name!r})"
    )


def _limits(task: LiveTask) -> list[Key]:
    return [] if task.extras is None else [key for key in task.extras.keys if key.id[0] != FAIRNESS]


def _named(task: LiveTask, name: str) -> list[Key]:
    """Return the task's limit keys that a pause of this name applies to.

    A rate, a concurrency limit and a breaker may share a name. The first of those is picked, and the others
    if they have the same key.
    """
    keys = [key for key in _limits(task) if key.id[1] == name]
    keys.sort(key=lambda key: (RATE, CONCURRENCY, BREAKER).index(key.id[0]))
    return [key for key in keys if key.id[2] == keys[0].id[2]]


def _close(state: MachineState, key: Key, closure: Closure, delay_ms: int, *, leases: int) -> None:
    """Stop a key's tasks from starting for at least `delay_ms`.

    leases: how many other tasks of the key are leased. Those that have not started are recalled.
    """
    if leases and not closure.until_ms:
        state.effects.append(RecallTasks(key.id))
    state.flow.set_closure(key, closure._replace(until_ms=max(closure.until_ms, state.clock_ms + delay_ms)))


def count_success(state: MachineState, task: LiveTask, lease: Lease) -> None:
    """Count a success for the task's breaker.

    A breaker recovers only by its probe. Any other attempt began before it tripped.
    """
    key, _ = _breaker_of(task)
    closure = key.closure
    if closure is not None and (not closure.is_broken or closure.probe_token == lease.token):
        state.flow.set_closure(key, Closure(closure.until_ms))


def count_step(state: MachineState, task: LiveTask, token: int, *, is_failure: bool) -> None:
    """Count a step's new outcome for the task's breaker, so that a probe's steps can reset it on trial.

    A step may not use the service at all. So each time that such a trial fails, the next needs more results.
    """
    flow = None if task.extras is None else task.extras.flow
    if flow is None or flow.breaker is None or state.version < PROBE_STEPS_VERSION:
        return
    key, breaker = _breaker_of(task)
    closure = key.closure or NO_CLOSURE
    if not closure.is_probing or closure.probe_token != token or closure.has_saved_failure:
        return
    if is_failure:
        closure = closure._replace(results=0, has_saved_failure=True)
    elif closure.results < closure.failed_trials:
        closure = closure._replace(results=closure.results + 1)
    else:
        trial_until_ms = state.clock_ms + breaker.cooldown_ms
        closure = closure._replace(
            failures=0,
            is_broken=False,
            is_probing=False,
            forget_ms=trial_until_ms + BREAKER_IDLE_MS,
            trial_until_ms=trial_until_ms,
        )
    state.flow.set_closure(key, closure)


def count_failure(state: MachineState, task: LiveTask, lease: Lease) -> bool:
    """Count an error or timeout for the task's breaker, and return whether the failure uses no retry.

    It uses none if the breaker was tripped, or had recovered only provisionally.
    """
    key, breaker = _breaker_of(task)
    before = key.closure or NO_CLOSURE
    forget_ms = state.clock_ms + breaker.cooldown_ms + BREAKER_IDLE_MS
    closure = before._replace(failures=before.failures + 1, forget_ms=forget_ms)
    is_on_trial = lease.token >= before.probe_token and lease.started_ms < before.trial_until_ms
    if is_on_trial:
        failures = max(closure.failures, breaker.failures)
        closure = closure._replace(failures=failures, probe_token=0, failed_trials=before.failed_trials + 1)
    elif not before.is_broken and closure.failures >= breaker.failures:
        closure = Closure(before.until_ms, closure.failures, forget_ms=forget_ms)
    elif not before.is_broken or before.probe_token != lease.token:
        state.flow.set_closure(key, closure)
        return before.is_broken and _spares_retries(state, before)
    broken_ms = closure.broken_ms or state.clock_ms
    closure = closure._replace(is_broken=True, broken_ms=broken_ms, results=0, trial_until_ms=0)
    _close(state, key, closure, breaker.cooldown_ms, leases=key.running)
    return (before.is_broken or is_on_trial) and _spares_retries(state, before)


def _spares_retries(state: MachineState, closure: Closure) -> bool:
    return state.clock_ms - closure.broken_ms < OUTAGE_MS_MAX


def probe_backoff_ms(task: LiveTask) -> int:
    """Return how long a task that failed as a probe must wait, so that other tasks can be the probe.

    Otherwise a task that always fails, and outranks the others, would be every probe.
    """
    key, breaker = _breaker_of(task)
    skipped = min(task.counters.snoozes - PROBES_IN_TURN + 1, COOLDOWNS_SKIPPED_MAX)
    return (skipped + 1) * breaker.cooldown_ms if key.waiting and skipped > 0 else 0


def _breaker_of(task: LiveTask) -> tuple[Key, BreakerSpec]:
    extras, flow = flow_of(task)
    assert flow.breaker is not None, "the task has a breaker"
    return extras.keys[-2 if flow.fair_key else -1], flow.breaker


def reopen(state: MachineState, name: str, text: str | None) -> Reopened:
    """End the pause or reset the breaker of the limit `name`, for the key `text` or, with None, all keys."""
    start, end = (name, text or "", ""), (name + "\0", "", "") if text is None else (name, text + "\0", "")
    found = state.flow.closed_ids.page(start, TICK_TASKS_MAX + 1, end=end)
    for _, key_text, role in found[:TICK_TASKS_MAX]:
        state.flow.set_closure(state.flow.keys[role, name, key_text], NO_CLOSURE)
    return Reopened(min(len(found), TICK_TASKS_MAX), len(found) > TICK_TASKS_MAX)
