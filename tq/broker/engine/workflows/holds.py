"""Holds the waits of warm runs; see `HoldWait`. A hold lives only in the leader's memory.

Replying WAITING is always safe while the machine lists the wait, because the run then ends as any other does.
So a hold ends whenever the scheduler might not start the task at once.
"""

from asyncio import AbstractEventLoop, TimerHandle
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from tq.broker.backend import HandlerTable, Peer, ReplyCallback
from tq.broker.engine.commit.proposer import Proposer
from tq.broker.engine.component import Component
from tq.broker.machine.commands import ResumeRun
from tq.broker.machine.effects import ApplyResult, RevokeLease, WaitDecided
from tq.broker.machine.state import MachineState
from tq.broker.machine.workflows import rows
from tq.broker.machine.workflows.owners import find_leased
from tq.errors import BadRequest, TqError
from tq.messages import HoldWait, Reply, Step
from tq.messages.workflows import SIGNAL, SLEEP, WAITING
from tq.model.task import IN_PROGRESS

EARLY_TIMER_SECONDS = 0.001
"""The loop's timers can be early. A deadline is then checked again after this time."""


@dataclass(eq=False, slots=True)
class _Hold:
    """A `HoldWait` that has no reply yet."""

    peer: Peer
    request: HoldWait
    on_reply: ReplyCallback
    began_ms: int
    timer: TimerHandle | None = None
    is_asking: bool = False
    """A `ResumeRun` is in flight, and only its reply may end the hold."""
    is_over: bool = False
    """That reply ends the hold even if it has no outcome."""


class Holds(Component):
    """Handles `HoldWait`, and contains the ids of the tasks that are in a warm wait. Each has one hold."""

    def __init__(
        self, loop: AbstractEventLoop, state: MachineState, proposer: Proposer, now_ms: Callable[[], int]
    ) -> None:
        self._loop = loop
        self._state = state
        self._proposer = proposer
        self._now_ms = now_ms
        self._holds: dict[bytes, _Hold] = {}
        self.task_ids = self._holds.keys()
        """A live view of the ids that it contains."""
        self._waited_ms: Counter[tuple[bytes, int]] = Counter()
        """By task id and token, until the first sweep after that lease has ended."""

    def __contains__(self, task_id: object) -> bool:
        return task_id in self._holds

    def waited_ms(self, task_id: bytes, token: int) -> int:
        """Return how long this leader has held the waits of a run."""
        return self._waited_ms[task_id, token]

    def handlers(self) -> HandlerTable:
        return {HoldWait: self._hold}

    def on_signal(self, task_id: bytes) -> None:
        """Call right after proposing a signal, so that the same entry gives it to the run."""
        if (hold := self._holds.get(task_id)) is not None and hold.request.kind == SIGNAL:
            self._ask(hold)

    def release(self, task_id: bytes) -> bool:
        """Let the task be suspended. Return whether its wait was held."""
        if (hold := self._holds.get(task_id)) is not None:
            self._end(hold)
        return hold is not None

    def on_effects(self, outcome: ApplyResult) -> None:
        for effect in outcome.effects if self._holds else ():
            if isinstance(effect, WaitDecided | RevokeLease) and (hold := self._holds.get(effect.task_id)):
                self._ask(hold)

    def sweep(self) -> None:
        self._end_where(lambda hold: not self._may_stay(hold))
        for lease in list(self._waited_ms):
            if isinstance(find_leased(self._state, *lease), TqError):
                del self._waited_ms[lease]

    def disconnected(self, peer: Peer) -> None:
        self._end_where(lambda hold: hold.peer is peer)

    def on_step_down(self) -> None:
        self._end_where(lambda _: True)
        self._waited_ms.clear()

    stop = on_step_down

    def _hold(self, peer: Peer, request: HoldWait, on_reply: ReplyCallback) -> None:
        ref, kind, wait_ms = request
        stored = self._state.workflows.stored
        task = find_leased(self._state, ref.task_id, ref.token)
        if isinstance(task, TqError):
            on_reply(task)
            return
        if (number := stored.number(rows.name_key(task.seq, kind, ref.name, ref.occurrence))) is None:
            on_reply(BadRequest(f"the task has not opened the wait {ref.name!r}"))
            return
        owner = stored.durable(task.seq)
        earlier = self._holds.get(ref.task_id)
        is_listed = owner.token == ref.token and number in owner.waits
        if earlier is not None and is_listed:
            self._end(earlier)
        if not is_listed or (wait_ms and earlier is not None and earlier.is_asking):  # it is a resend
            self._proposer.add(ResumeRun(ref, kind), on_reply)
            return
        hold = _Hold(peer, request, on_reply, self._now_ms())
        due_ms = stored.step(task.seq, number).due_ms
        is_due_first = 0 < due_ms <= hold.began_ms + wait_ms
        can_end_in_time = wait_ms > 0 and (is_due_first or kind != SLEEP)
        if not (can_end_in_time and len(owner.waits) == 1 and self._may_stay(hold)):
            on_reply(_waiting(request))
            return
        self._holds[ref.task_id] = hold
        if is_due_first:
            seconds = max(due_ms - hold.began_ms, 0) / 1000
            hold.timer = self._loop.call_later(seconds, self._on_due, hold, due_ms)
        else:
            hold.timer = self._loop.call_later(wait_ms / 1000, self._end, hold)
        if owner.is_woken:
            self._ask(hold)

    def _may_stay(self, hold: _Hold) -> bool:
        """Whether the run has its lease, and nothing would keep a new run from starting on its worker."""
        state, ref = self._state, hold.request.step
        task = find_leased(state, ref.task_id, ref.token)
        if isinstance(task, TqError) or task.lease is None or task.extras is None:
            return False
        session = state.sessions[task.lease.session_id]
        return not (
            state.flow.keys_of(task)
            or task.policy.queue_type.queue in state.pauses
            or task.extras.parking is not None
            or state.totals[IN_PROGRESS] >= state.lease_limit
            or not session.slots
            or session.is_reserved
        )

    def _on_due(self, hold: _Hold, due_ms: int) -> None:
        if self._now_ms() < due_ms:
            hold.timer = self._loop.call_later(EARLY_TIMER_SECONDS, self._on_due, hold, due_ms)
        else:
            hold.is_over = True
            self._ask(hold)

    def _ask(self, hold: _Hold) -> None:
        if not self._may_stay(hold):
            self._end(hold)
        elif not hold.is_asking:
            hold.is_asking = True
            self._proposer.add(ResumeRun(*hold.request[:2]), partial(self._on_asked, hold))

    def _on_asked(self, hold: _Hold, reply: Reply | TqError) -> None:
        hold.is_asking = False
        if hold.is_over or not isinstance(reply, Step) or reply.state != WAITING:
            self._reply(hold, reply)

    def _end_where(self, is_chosen: Callable[[_Hold], bool]) -> None:
        for hold in list(filter(is_chosen, self._holds.values())):
            self._end(hold)

    def _end(self, hold: _Hold) -> None:
        hold.is_over = True
        if not hold.is_asking:
            ref = hold.request.step
            task = find_leased(self._state, ref.task_id, ref.token)
            self._reply(hold, task if isinstance(task, TqError) else _waiting(hold.request))

    def _reply(self, hold: _Hold, reply: Reply | TqError) -> None:
        if hold.timer is not None:
            hold.timer.cancel()
            hold.timer = None
            ref = hold.request.step
            del self._holds[ref.task_id]
            self._waited_ms[ref.task_id, ref.token] += self._now_ms() - hold.began_ms
            hold.on_reply(reply)


def _waiting(request: HoldWait) -> Step:
    return Step(request.kind, request.step.name, request.step.occurrence, WAITING)
