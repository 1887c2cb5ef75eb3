"""Keeps the waits of warm runs open, by delaying the reply to `HoldWait`.

Such a *hold* lives only in the leader's memory.

Replying WAITING is always safe while the machine lists the wait, because the run then ends as any other does.
So a hold ends whenever the scheduler might not start the task at once, or another task wants its place.
"""

from asyncio import AbstractEventLoop, TimerHandle
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from tq.broker.backend import HandlerTable, Peer, ReplyCallback
from tq.broker.engine.commit.proposer import Proposer
from tq.broker.engine.component import Component
from tq.broker.machine.commands import ResumeRun
from tq.broker.machine.effects import ApplyResult, RevokeLease, WaitDecided
from tq.broker.machine.finalize import MINUTE_MS
from tq.broker.machine.flow.keys import BREAKER, Key
from tq.broker.machine.records import LiveTask
from tq.broker.machine.state import MachineState
from tq.broker.machine.workflows import rows
from tq.broker.machine.workflows.owners import find_leased
from tq.broker.machine.workflows.rows import Durable, StepRecord
from tq.broker.machine.workflows.waits import deadline_ms
from tq.errors import BadRequest, TqError
from tq.messages import HoldWait, Reply, SettleItem, Step, StepRef
from tq.messages.workflows import CALL, DONE, SIGNAL, SLEEP, WAITING
from tq.model.task import BLOCKED, COMPLETED, IN_PROGRESS, PENDING, SCHEDULED, Cause

EARLY_TIMER_SECONDS = 0.001
"""The loop's timers can be early. A deadline is then checked again after this time."""
HOUR_MINUTES = 60
SUSPEND_POLL_SECONDS, SUSPEND_POLLS_MAX = 0.01, 200
"""How long apart, and how often, to check that the warm runs which an operator affects have ended."""


class WarmWait(NamedTuple):
    """What a task in a warm wait would show if it were suspended: its state, and its times."""

    state: int
    since_ms: int
    due_ms: int


@dataclass(eq=False, slots=True)
class _Hold:
    """A warm run's open wait: a `HoldWait` request whose reply the leader is delaying."""

    peer: Peer
    request: HoldWait
    on_reply: ReplyCallback
    began_ms: int
    slots: tuple[bytes, str]
    """The session and the task type whose worker slot the warm run occupies."""
    child_ids: tuple[bytes, ...] = ()
    """The ids of the children that the warm run's calls wait for."""
    timer: TimerHandle | None = None
    is_asking: bool = False
    """Whether a `ResumeRun` is in flight, so that only its reply may end the warm wait."""
    is_over: bool = False
    """Whether the reply to the `ResumeRun` ends the warm wait even if it has no outcome."""


class Holds(Component):
    """Keeps the waits of warm runs open by delaying the replies to `HoldWait`, at most one per task."""

    def __init__(
        self, loop: AbstractEventLoop, state: MachineState, proposer: Proposer, now_ms: Callable[[], int]
    ) -> None:
        self._loop = loop
        self._state = state
        self._proposer = proposer
        self._now_ms = now_ms
        self._holds: dict[bytes, _Hold] = {}
        self.waits: dict[bytes, WarmWait] = {}
        """The open warm waits, by task id. The disk thread may look one up."""
        self._by_child: dict[bytes, _Hold] = {}
        self._limited: dict[_Hold, list[Key]] = {}
        """The warm waits whose runs count against concurrency limits, each with the keys of those."""
        self._by_slots: dict[tuple[bytes, str], dict[_Hold, None]] = {}
        """The warm waits, oldest first, by the session and task type whose slots they occupy.

        A session may limit the slots of each task type.
        """
        self._leaving: dict[tuple[bytes, str], StepRef] = {}
        """The warm run that was last told to free its slot, by session and task type."""
        self._ending: set[tuple[bytes, int]] = set()
        """The leases whose last warm wait has ended without an outcome, so that their runs only have to
        end.
        """
        self._resumed_ms: dict[tuple[bytes, int], int] = {}
        self.completed_waits_ms: Counter[int] = Counter()
        """The time that completed runs had spent in warm waits, by their minute of completion in the last
        hour.
        """
        self._waited_ms: Counter[tuple[bytes, int]] = Counter()
        """Each run's time in warm waits, by task id and token, until the first sweep after its lease has
        ended.
        """

    def waited_ms(self, task_id: bytes, token: int) -> int:
        """Return how long a run has spent in warm waits under this leader."""
        return self._waited_ms[task_id, token]

    def resumed_ms(self, task_id: bytes, token: int) -> int:
        """Return when the run's last warm wait ended, or 0."""
        return self._resumed_ms.get((task_id, token), 0)

    def suspension(self, task_id: bytes, token: int) -> SettleItem | None:
        """Return how to settle a run whose worker is lost, if that run was only waiting."""
        hold = self._holds.get(task_id)
        is_held = hold is not None and hold.request.step.token == token and not hold.is_asking
        if is_held or (task_id, token) in self._ending:
            return SettleItem(task_id, token, Cause.SNOOZED, delay_ms=0)
        return None

    def handlers(self) -> HandlerTable:
        return {HoldWait: self._hold}

    def on_signal(self, task_id: bytes) -> None:
        """Call right after proposing a signal, so that the same entry gives it to the run."""
        if (hold := self._holds.get(task_id)) is None or hold.request.is_for_any:
            return
        if hold.request.kind == SIGNAL:
            self._ask(hold)

    def on_settle(self, items: Iterable[SettleItem]) -> None:
        """Call right after proposing these results, so that the same entry gives them to their callers."""
        for item in items if self._by_child else ():
            if (hold := self._by_child.get(item.task_id)) is not None:
                self._proposer.end_lingering()
                if item.cause == Cause.DONE and not hold.request.is_for_any:
                    self._ask(hold)

    def release(self, task_id: bytes) -> bool:
        """End a task's warm wait, so that its run ends and it is suspended. Return whether it had one."""
        if (hold := self._holds.get(task_id)) is not None:
            self._end(hold)
        return hold is not None

    def after_suspending(self, task_ids: Iterable[bytes], then: Callable[[], object]) -> None:
        """Let these tasks be suspended if they are warm, and call `then` once their runs have ended."""
        refs = [hold.request.step for hold in map(self._holds.get, task_ids) if hold is not None]
        for ref in refs:
            self.release(ref.task_id)

        def poll(polls: int) -> None:
            leases = (find_leased(self._state, ref.task_id, ref.token) for ref in refs)
            if polls < SUSPEND_POLLS_MAX and any(isinstance(each, LiveTask) for each in leases):
                self._loop.call_later(SUSPEND_POLL_SECONDS, poll, polls + 1)
            else:
                then()

        poll(0)

    def on_effects(self, outcome: ApplyResult) -> None:
        for effect in outcome.effects if self._holds else ():
            if isinstance(effect, WaitDecided | RevokeLease) and (hold := self._holds.get(effect.task_id)):
                self._ask(hold)

    def on_tasks_ended(self, outcome: ApplyResult) -> None:
        for task_id, record in outcome.archived.items() if self._waited_ms else ():
            if (
                record is not None
                and record.state == COMPLETED
                and (ms := self.waited_ms(task_id, record.token))
            ):
                self.completed_waits_ms[record.ended_ms // MINUTE_MS] += ms

    def on_applied(self, outcome: ApplyResult) -> None:
        if self._holds:
            self._make_room()

    def _make_room(self) -> None:
        """End the warm waits that keep a pending task from a place under a limit, or from a slot for its
        type.
        """
        if not self._state.totals[PENDING]:
            return
        for hold in [hold for hold, keys in self._limited.items() if any(map(self._is_wanted, keys))]:
            self._end(hold)
        for slots in list(filter(self._lacks_slot, self._by_slots)):
            oldest = next(iter(self._by_slots[slots]))
            self._leaving[slots] = oldest.request.step
            self._end(oldest)

    def _lacks_slot(self, slots: tuple[bytes, str]) -> bool:
        state, (session_id, task_type) = self._state, slots
        session = state.sessions.get(session_id)
        if session is None or not session.type_limits or not session.is_full_of(task_type, state.live_tasks):
            return False
        leaving = self._leaving.get(slots)
        if leaving is not None and leaving[:2] in self._ending and session.held.get(leaving[0]) == leaving[1]:
            return False
        return any(each.counts[PENDING] for each in state.find_queue_types("", task_type))

    def sweep(self) -> None:
        self._end_where(lambda hold: not self._may_stay(hold))
        for lease in list(self._waited_ms):
            if isinstance(find_leased(self._state, *lease), TqError):
                del self._waited_ms[lease]
                self._resumed_ms.pop(lease, None)
                self._ending.discard(lease)
        for minute in list(self.completed_waits_ms):
            if minute <= self._now_ms() // MINUTE_MS - HOUR_MINUTES:
                del self.completed_waits_ms[minute]

    def disconnected(self, peer: Peer) -> None:
        self._end_where(lambda hold: hold.peer is peer)

    def on_step_down(self) -> None:
        self._end_where(lambda _: True)
        self._waited_ms.clear()
        self._resumed_ms.clear()
        self._ending.clear()

    stop = on_step_down

    def _hold(self, peer: Peer, request: HoldWait, on_reply: ReplyCallback) -> None:
        ref, kind, wait_ms, is_for_any = request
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
        if earlier is not None and (is_listed or is_for_any):
            self._end(earlier)
        self._ending.discard((ref.task_id, ref.token))  # the run is alive, and a branch may be at work
        is_asking = earlier is not None and earlier.is_asking
        if not is_for_any and (not is_listed or (wait_ms and is_asking)):  # it is a resend
            self._proposer.add(ResumeRun(ref, kind), on_reply)
        elif is_listed and wait_ms and not is_asking and (is_for_any or len(owner.waits) == 1):
            assert task.lease is not None, "it was found by its lease"
            slots = task.lease.session_id, task.policy.queue_type.task_type
            self._begin(_Hold(peer, request, on_reply, self._now_ms(), slots), task, owner)
        else:
            on_reply(_waiting(request))

    def _begin(self, hold: _Hold, task: LiveTask, owner: Durable) -> None:
        request, waits = hold.request, self._waits_of(owner)
        due_ms = min(filter(None, map(deadline_ms, waits)), default=0)
        is_due_first = 0 < due_ms <= hold.began_ms + request.wait_ms
        can_end_in_time = is_due_first or any(step.kind != SLEEP for step in waits)
        if owner.has_more_waits or not (can_end_in_time and self._may_stay(hold)):
            hold.on_reply(_waiting(request))
            return
        self._holds[task.task_id] = hold
        hold.child_ids = tuple(step.child_id for step in waits if step.kind == CALL)
        if hold.child_ids:
            self._by_child.update(dict.fromkeys(hold.child_ids, hold))
            self._proposer.end_lingering()  # a child's result may have come first
        self._by_slots.setdefault(hold.slots, {})[hold] = None
        self.waits[task.task_id] = WarmWait(SCHEDULED if due_ms else BLOCKED, hold.began_ms, due_ms)
        if limits := [key for key in self._contested_keys(task) if key.size.concurrency]:
            self._limited[hold] = limits
        if is_due_first:
            seconds = max(due_ms - hold.began_ms, 0) / 1000
            hold.timer = self._loop.call_later(seconds, self._on_due, hold, due_ms)
        else:
            hold.timer = self._loop.call_later(request.wait_ms / 1000, self._end, hold)
        if any(map(self._is_decided, waits)) if request.is_for_any else owner.is_woken:
            self._ask(hold)
        self._make_room()

    def _waits_of(self, owner: Durable) -> list[StepRecord]:
        return [self._state.workflows.stored.step(owner.seq, number) for number in owner.waits]

    def _is_decided(self, wait: StepRecord) -> bool:
        """Whether asking for an open wait would give an outcome, apart from its deadline."""
        if wait.kind != CALL:
            return wait.state != WAITING
        if wait.is_stopped or wait.child_id in self._state.live_tasks:
            return False
        child = self._state.archive.get(wait.child_id)
        return child is not None and not self._state.workflows.stored.is_winding_down(child)

    def _may_stay(self, hold: _Hold) -> bool:
        """Whether a warm run may continue: it has its lease, and a new run could start on its worker too."""
        state, ref = self._state, hold.request.step
        task = find_leased(state, ref.task_id, ref.token)
        if isinstance(task, TqError) or task.lease is None or task.extras is None:
            return False
        session = state.sessions[task.lease.session_id]
        return not (
            any(map(_counts_starts, state.flow.keys_of(task)))
            or any(map(self._is_wanted, self._contested_keys(task)))
            or state.flow.has_outdated_key(task)
            or task.policy.queue_type.queue in state.pauses
            or task.extras.parking is not None
            or state.totals[IN_PROGRESS] >= state.lease_limit
            or not session.slots
            or session.is_reserved
        )

    def _contested_keys(self, task: LiveTask) -> tuple[Key, ...]:
        """Return the flow-control keys that suspending the task would free. It would keep an ordered key."""
        flow = None if task.extras is None else task.extras.flow
        return self._state.flow.keys_of(task)[flow is not None and flow.is_ordered :]

    def _is_wanted(self, key: Key) -> bool:
        """Whether a pending task lacks a place under this limit, or an override has taken places away."""
        if not key.is_full:
            return False
        if key.running > key.size.concurrency:
            return True
        if key.is_cap:
            return any(each.counts[PENDING] for each in self._state.flow.queue_types_of(key))
        return key.waiting > 0

    def _on_due(self, hold: _Hold, due_ms: int) -> None:
        if self._now_ms() < due_ms:
            hold.timer = self._loop.call_later(EARLY_TIMER_SECONDS, self._on_due, hold, due_ms)
        else:
            hold.is_over = True
            self._ask(hold)

    def _ask(self, hold: _Hold) -> None:
        if not self._may_stay(hold):
            self._end(hold)
        elif hold.request.is_for_any:
            self._reply(hold, _waiting(hold.request)._replace(state=DONE))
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
            lease, now_ms = (ref.task_id, ref.token), self._now_ms()
            del self._holds[ref.task_id], self.waits[ref.task_id]
            for child_id in hold.child_ids:
                self._by_child.pop(child_id, None)
            self._limited.pop(hold, None)
            del self._by_slots[hold.slots][hold]
            if not self._by_slots[hold.slots]:
                del self._by_slots[hold.slots]
                self._leaving.pop(hold.slots, None)
            self._waited_ms[lease] += now_ms - hold.began_ms
            self._resumed_ms[lease] = now_ms
            if isinstance(reply, Step) and reply.state == WAITING:
                self._ending.add(lease)
            hold.on_reply(reply)


def _counts_starts(key: Key) -> bool:
    """Whether a rate, a breaker or a pause decides on each run that starts under this key."""
    return bool(key.size.rate_count) or key.id[0] == BREAKER or key.closure is not None


def _waiting(request: HoldWait) -> Step:
    return Step(request.kind, request.step.name, request.step.occurrence, WAITING)
