"""Handles the requests that list, override and reopen limits, and recalls the tasks of keys that close."""

from collections import Counter
from functools import partial
from heapq import nlargest

from tq.broker.backend import HandlerTable, Peer, ReplyCallback
from tq.broker.engine.commit.proposer import Proposer
from tq.broker.engine.component import Component
from tq.broker.engine.dispatcher import TaskDispatcher
from tq.broker.engine.reporting import slices
from tq.broker.engine.reporting.breaker_errors import BreakerErrors
from tq.broker.engine.reporting.slices import Job, SliceRunner, visit_groups
from tq.broker.machine.commands import TICK_TASKS_MAX, ReopenKeys, SetOverride
from tq.broker.machine.effects import ApplyResult, RecallTasks
from tq.broker.machine.flow.keys import (
    FAIRNESS,
    LIMIT,
    NO_CLOSURE,
    QUEUE,
    RESIZABLE_ROLES,
    UNLIMITED,
    Key,
    OverrideId,
)
from tq.broker.machine.handlers.flow import target_of
from tq.broker.machine.ready_queue import ReadyQueue
from tq.broker.machine.records import LiveTask
from tq.broker.machine.state import MachineState
from tq.broker.metrics.samples import FlowSamples
from tq.errors import TqError
from tq.messages import LimitKey, LimitOverride, Limits, LimitSet, ListLimits, ReopenLimit, Reply, SetLimit
from tq.messages.flow import BROKEN, PAUSED
from tq.model.task import PENDING


class FlowHandlers(Component):
    def __init__(self, state: MachineState, proposer: Proposer, dispatcher: TaskDispatcher) -> None:
        self._state = state
        self._proposer = proposer
        self._dispatcher = dispatcher
        self._slices = SliceRunner()
        self._errors = BreakerErrors()

    def handlers(self) -> HandlerTable:
        return {ListLimits: self._list, SetLimit: self._set, ReopenLimit: self._reopen}

    def on_applied(self, outcome: ApplyResult) -> None:
        """Recall the prefetched tasks of the keys and queues that an entry has paused or tripped.

        Only the leases are visited, and not the backlog.
        """
        state = self._state
        if not (state.flow.keys or state.pauses):
            return
        self._errors.record(outcome)
        closed = {one.key_id for one in outcome.effects if type(one) is RecallTasks}
        if not closed:
            return

        def is_closed(task: LiveTask) -> bool:
            key_ids = [key.id for key in state.flow.keys_of(task)]
            return (QUEUE, task.policy.queue_type.queue, "") in closed or not closed.isdisjoint(key_ids)

        for session_id, session in state.sessions.items():
            leases = [lease for lease in session.held.items() if is_closed(state.live_tasks[lease[0]])]
            if leases:
                self._dispatcher.recall(session_id, leases)

    def _reopen(self, peer: Peer, request: ReopenLimit, on_reply: ReplyCallback) -> None:
        self._proposer.add(
            ReopenKeys(*request), on_reply, tasks=1 if request.key is not None else TICK_TASKS_MAX
        )

    def _set(self, peer: Peer, request: SetLimit, on_reply: ReplyCallback) -> None:
        command = SetOverride(*request)

        def on_applied(reply: Reply | TqError) -> None:
            is_error = isinstance(reply, TqError)
            on_reply(reply if is_error else LimitSet(_override_of(self._state, target_of(command))))

        if error := request.find_error():
            on_reply(error)
        else:
            self._proposer.add(command, on_applied)

    def _list(self, peer: Peer, request: ListLimits, on_reply: ReplyCallback) -> None:
        self._slices.run(_build_limits(self._state, self._errors, *request), on_reply)


def _build_limits(state: MachineState, errors: BreakerErrors, limit: int, text: str) -> Job[Limits]:
    """List the paused, tripped and busiest flow-control keys, and every override."""
    flow = state.flow
    busiest: list[Key] = []
    capped: Counter[Key] = Counter()
    folded = text.casefold()
    total = 0

    def is_match(key: Key) -> bool:
        return folded in key.id[1].casefold() or folded in key.id[2].casefold()

    def prominence(key: Key) -> tuple[bool, bool, int, int]:
        is_closed = key.closure is not None and bool(key.closure.label)
        return text in key.id[1:] and bool(text), is_closed, key.waiting, key.running

    def count(cap: Key, queue_types: list[ReadyQueue]) -> None:
        capped[cap] += sum([queue_type.counts[PENDING] for queue_type in queue_types])

    start = ("", "", "")
    while key_ids := flow.key_ids.page(start, slices.SLICE_ITEMS):
        keys = list(filter(is_match if text else None, map(flow.keys.__getitem__, key_ids)))
        total += len(keys)
        busiest = nlargest(limit, busiest + keys, key=prominence)
        start = (*key_ids[-1][:2], key_ids[-1][2] + "\0")
        if len(key_ids) == slices.SLICE_ITEMS:
            yield
    caps = list(filter(is_match if text else None, flow.caps.values()))
    yield from visit_groups((flow.queue_types_of(cap), partial(count, cap)) for cap in caps)
    views = [
        _view_of(key, capped.get(key, key.waiting), errors, flow.weights)
        for key in dict.fromkeys((*busiest, *capped))
    ]
    views.sort(key=lambda view: (not view.closed, -view.waiting, -view.running, view[:3]))
    if text:
        views.sort(key=lambda view: text not in view[1:3])
    overrides = []
    for number, target in enumerate(sorted(flow.overrides), 1):
        if target in flow.overrides:
            overrides.append(_override_of(state, target))
        if number % slices.SLICE_ITEMS == 0:
            yield
    return Limits(tuple(views[:limit]), tuple(overrides), total if text else len(flow.keys))


def _override_of(state: MachineState, target: OverrideId) -> LimitOverride:
    scope, name, key = (*target, "")[:3]
    size, weight = state.flow.overrides.get(target, UNLIMITED), state.flow.weights.get(target, 0)
    # The override of a named limit resizes its keys, so each value needs a key of its own kind.
    roles = [role for role, value in zip(RESIZABLE_ROLES, size, strict=False) if value and scope == LIMIT]
    any_role: tuple[str, ...] = (FAIRNESS,) if scope == QUEUE else RESIZABLE_ROLES
    wanted: list[tuple[str, ...]] = [(role,) for role in roles] if roles else [any_role]
    is_unused = not all(_is_used(state, scope, name, key, each) for each in wanted)
    return LimitOverride(scope, name, *size[:3], size.overridden_burst, key, weight, is_unused)


def _is_used(state: MachineState, scope: str, name: str, key: str, roles: tuple[str, ...]) -> bool:
    """Whether a limit or key is in use. A limit and a key exist only while tasks use them."""
    flow = state.flow
    if key:
        return any((role, name, key) in flow.keys for role in roles)
    if scope == LIMIT:
        return any(flow.key_ids.page((role, name, ""), 1, end=(role, name + "\0", "")) for role in roles)
    if name in (state.queue_types_by_queue if scope == QUEUE else state.queue_types_by_type):
        return True
    return any(name in (queues if scope == QUEUE else task_types) for queues, task_types in state.groups)


def _view_of(key: Key, waiting: int, errors: BreakerErrors, weights: dict[OverrideId, int]) -> LimitKey:
    closure = key.closure or NO_CLOSURE
    closed = closure.label, closure.until_ms, closure.failures
    error = errors.latest(*key.id[1:]) if closure.failures else ("", None)
    weight = weights.get((QUEUE, *key.id[1:]), 0) if key.id[0] == FAIRNESS else 0
    return LimitKey(*key.id, *key.size[:4], key.running, waiting, not key.is_open, *closed, *error, weight)


def measure_flow(state: MachineState) -> FlowSamples:
    flow = state.flow
    closed = {label: flow.closed_counts[label] for label in (PAUSED, BROKEN)}
    return FlowSamples(len(flow.keys), flow.pending, len(flow.overrides), flow.collapsed, closed)
