"""Handles the requests that list and override limits."""

from __future__ import annotations

from heapq import nlargest
from operator import attrgetter

from tq.broker.backend import HandlerTable, Peer, ReplyCallback
from tq.broker.engine.component import Component
from tq.broker.engine.proposer import Proposer
from tq.broker.machine.commands import SetOverride
from tq.broker.machine.flow.keys import Key
from tq.broker.machine.state import MachineState
from tq.broker.metrics.samples import FlowSamples
from tq.errors import BadRequest
from tq.messages import LimitKey, LimitOverride, Limits, ListLimits, SetLimit
from tq.messages.flow import SCOPES
from tq.task import PENDING


class FlowHandlers(Component):
    def __init__(self, state: MachineState, proposer: Proposer) -> None:
        self._state = state
        self._proposer = proposer

    def handlers(self) -> HandlerTable:
        return {ListLimits: self._list, SetLimit: self._set}

    def _set(self, peer: Peer, request: SetLimit, on_reply: ReplyCallback) -> None:
        if request.scope in SCOPES:
            self._proposer.add(SetOverride(*request), on_reply)
        else:
            on_reply(BadRequest(f"scope is {request.scope!r}; it must be one of {', '.join(SCOPES)}"))

    def _list(self, peer: Peer, request: ListLimits, on_reply: ReplyCallback) -> None:
        flow = self._state.flow
        busiest = nlargest(request.limit, flow.keys.values(), key=attrgetter("waiting", "running"))
        views = [self._view(key) for key in dict.fromkeys((*busiest, *flow.caps.values()))]
        views.sort(key=lambda view: (-view.waiting, -view.running, view[:3]))
        overrides = [LimitOverride(*target, *size[:4]) for target, size in sorted(flow.overrides.items())]
        on_reply(Limits(tuple(views[: request.limit]), tuple(overrides), len(flow.keys)))

    def _view(self, key: Key) -> LimitKey:
        waiting = key.waiting
        if key.is_cap:
            waiting = sum(kind.counts[PENDING] for kind in self._state.flow.kinds_of(key))
        return LimitKey(*key.id, *key.size[:4], key.running, waiting, not key.is_open)


def measure_flow(state: MachineState) -> FlowSamples:
    flow = state.flow
    kinds = dict.fromkeys(root.kind for root in flow.roots.values())
    pending = sum(len(kind.keyed) for kind in kinds)
    return FlowSamples(len(flow.keys), pending, len(flow.overrides), flow.collapsed)
