"""Handles the requests that list and override limits."""

from __future__ import annotations

from collections import Counter
from functools import partial
from heapq import nlargest
from operator import attrgetter

from tq.broker.backend import HandlerTable, Peer, ReplyCallback
from tq.broker.engine.component import Component
from tq.broker.engine.proposer import Proposer
from tq.broker.engine.reporting import slices
from tq.broker.engine.reporting.slices import Job, SliceRunner, visit_groups
from tq.broker.machine.commands import SetOverride
from tq.broker.machine.flow.keys import Key
from tq.broker.machine.ready_queue import ReadyQueue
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
        self._slices = SliceRunner()

    def handlers(self) -> HandlerTable:
        return {ListLimits: self._list, SetLimit: self._set}

    def _set(self, peer: Peer, request: SetLimit, on_reply: ReplyCallback) -> None:
        if request.scope in SCOPES:
            self._proposer.add(SetOverride(*request), on_reply)
        else:
            on_reply(BadRequest(f"scope is {request.scope!r}; it must be one of {', '.join(SCOPES)}"))

    def _list(self, peer: Peer, request: ListLimits, on_reply: ReplyCallback) -> None:
        self._slices.run(_build_limits(self._state, request.limit), on_reply)


def _build_limits(state: MachineState, limit: int) -> Job[Limits]:
    """List the busiest keys and caps, and every override."""
    flow = state.flow
    busiest: list[Key] = []
    capped: Counter[Key] = Counter()

    def count(cap: Key, kinds: list[ReadyQueue]) -> None:
        capped[cap] += sum([kind.counts[PENDING] for kind in kinds])

    start = ("", "", "")
    while key_ids := flow.key_ids.page(start, slices.SLICE_ITEMS):
        keys = [flow.keys[key_id] for key_id in key_ids]
        busiest = nlargest(limit, busiest + keys, key=attrgetter("waiting", "running"))
        start = (*key_ids[-1][:2], key_ids[-1][2] + "\0")
        if len(keys) == slices.SLICE_ITEMS:
            yield
    yield from visit_groups((flow.kinds_of(cap), partial(count, cap)) for cap in list(flow.caps.values()))
    views = [
        LimitKey(*key.id, *key.size[:4], key.running, capped.get(key, key.waiting), not key.is_open)
        for key in dict.fromkeys((*busiest, *capped))
    ]
    views.sort(key=lambda view: (-view.waiting, -view.running, view[:3]))
    overrides = [LimitOverride(*target, *size[:4]) for target, size in sorted(flow.overrides.items())]
    return Limits(tuple(views[:limit]), tuple(overrides), len(flow.keys))


def measure_flow(state: MachineState) -> FlowSamples:
    flow = state.flow
    return FlowSamples(len(flow.keys), flow.pending, len(flow.overrides), flow.collapsed)
