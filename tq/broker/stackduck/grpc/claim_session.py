"""A worker's session that takes jobs one claim at a time, for a stream of jobs or for single dequeues.

StackDuck's clients have no slots: they take as many jobs as they can read, and end each by its id whenever they
like. So a session has no capacity, and each claim asks for so many leases beyond it.

Nor do they know of sessions: when another node leads, the session is taken there for them, with all that they hold.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable

from tq.broker.awaiting import awaited
from tq.broker.backend import Answer
from tq.broker.service import Caller, Service
from tq.broker.stackduck.model.enqueue import LEASE_MS
from tq.broker.stackduck.model.names import QUEUE
from tq.errors import Outcome, RateLimited, TqError
from tq.limits import HEARTBEAT_MS_MAX
from tq.messages import (
    Abort,
    Claim,
    Claimed,
    Deliver,
    Delivery,
    Deregister,
    Extend,
    Heartbeat,
    Push,
    Register,
    Registered,
    Reply,
    Settle,
    SettleItem,
)
from tq.protocol.validate import check_request
from tq.task import Cause

ARRIVED_BYTES = 2 * 1024 * 1024
"""Of jobs that are not handed on yet: with more than that here, no others are read."""
COME_BACK_S = 0.2
"""Between two tries to open a session again."""


class Taker:
    """The peer of one such session. caller: in whose name it asks, once it is registered.

    task_types: what it asks for. arrived: leased and not yet handed on. tokens: handed on and not yet settled.
    news: set when something arrived. claimed, claimed_bytes: how many jobs the last claim brought, and of what size. error: why
    it brought none. in_hand: taken from `arrived`, and about to be handed on. is_away: dismissed, and not registered again yet.
    """

    caller: Caller
    _registration: Register

    def __init__(self, service: Service, on_lost: Callable[[bytes, int], None]) -> None:
        """on_lost: told of each handed-on lease that was taken away."""
        self._service = service
        self._on_lost = on_lost
        self.task_types: tuple[str, ...] = ()
        self.arrived: deque[Delivery] = deque()
        self.in_hand: dict[bytes, int] = {}
        self.tokens: dict[bytes, int] = {}
        self.news = asyncio.Event()
        self.grace_ms = 0
        self.is_claiming = False
        self.claimed: int | None = None
        self.claimed_bytes = 0
        self.error: TqError | None = None
        self.is_away = False
        self._dismissals = 0
        self._registering = asyncio.Lock()
        self._coming_back: asyncio.Task[None] | None = None
        self._is_over = False
        self._is_gone = False

    # ------------------------------------------------------------ called by the backend

    def push(self, push: Push) -> None:
        if isinstance(push, Deliver):
            self.take(push.tasks)
        elif isinstance(push, Abort):
            self._let_go(push)

    @property
    def is_behind(self) -> bool:
        """What else is leased to it comes when less is left, or with the next claim."""
        return bytes_of(self.arrived) > ARRIVED_BYTES

    def dismiss(self, error: TqError) -> None:
        """The session is to be opened again, where tasks are handed out now."""
        self.task_types = ()
        self.is_away = True
        self._dismissals += 1
        self.arrived.clear()  # what a registration does not list is delivered again
        if not self._is_gone and (self._coming_back is None or self._coming_back.done()):
            self._coming_back = asyncio.get_running_loop().create_task(self._come_back())

    # ------------------------------------------------------------ taking

    async def register(
        self, caller: Caller, *, session_id: bytes, worker: str, task_types: tuple[str, ...]
    ) -> None:
        """Open the session, or have it ask for these types from now on; what it holds it keeps.

        caller: its peer must be this taker. Raises BadRequest for names that no task can have, and what the service
        answers.
        """
        self.caller = caller
        self.task_types = ()
        request = check_request(Register(session_id, worker, (QUEUE,), task_types, 0, (), HEARTBEAT_MS_MAX))
        async with self._registering:
            self._registration = request
            await awaited(self._open)
        if not self.is_away:
            self.task_types = task_types

    def _open(self, answer: Answer) -> None:
        """Register with what is held now. Raises BadRequest."""

        def registered(reply: Reply | TqError) -> None:
            if isinstance(reply, Registered):
                self.is_away = False
                self.grace_ms = reply.grace_ms
                for task_id, token in reply.lost:
                    self._on_lost(task_id, token)
                if self._is_gone:
                    self._close()
                self.news.set()
            answer(reply)

        request = self._registration._replace(holds=tuple((self.tokens | self.in_hand).items()))
        self._service.handle(self.caller, check_request(request), registered)

    async def _come_back(self) -> None:
        """Register again, before the grace is over. A stream ends when no leader is found: its client may know another node."""
        while self.is_away:
            try:
                async with self._registering:
                    if self.is_away:
                        await awaited(self._open)
            except TqError as error:
                if not isinstance(error, RateLimited):
                    self.error = error
                    self.news.set()
                if error.outcome is Outcome.REJECTED:
                    self._lose_all()
                    return
                await asyncio.sleep(COME_BACK_S)

    def claim(self, limit: int, wait_ms: int) -> None:
        """Ask for up to `limit` jobs; they turn up in `arrived`, or an error in `error`."""
        self.is_claiming = True
        self.task_types = self._registration.task_types
        dismissals = self._dismissals

        def failed(error: TqError) -> None:
            self.is_claiming = False
            if dismissals == self._dismissals:
                self.error = error
            self.news.set()

        def claimed(reply: Reply | TqError) -> None:
            if isinstance(reply, TqError):
                # A link to the leader that breaks answers first, and dismisses then.
                asyncio.get_running_loop().call_soon(failed, reply)
                return
            assert isinstance(reply, Claimed)
            self.is_claiming = False
            self.claimed, self.claimed_bytes = len(reply.tasks), bytes_of(reply.tasks)
            self.take(reply.tasks)

        self._service.handle(self.caller, Claim(limit, wait_ms), claimed)

    def next_one(self) -> Delivery:
        """The first of `arrived`, which is in hand from now on."""
        task = self.arrived.popleft()
        self.in_hand[task.task_id] = task.token
        return task

    def take(self, tasks: tuple[Delivery, ...]) -> None:
        """Have these in `arrived`; what is not asked for any more goes back."""
        # What was asked for before the types changed may still come.
        wanted = () if self._is_over else self.task_types
        self.arrived.extend(each for each in tasks if each.task_type in wanted)
        self._release(each for each in tasks if each.task_type not in wanted)
        self.news.set()

    def _let_go(self, abort: Abort) -> None:
        """Leases that were taken away: cancelled, or out of time. Nobody can be told; their slots are free at once."""
        taken = {(task_id, token) for task_id, token, _ in abort.items}
        self.arrived = deque(each for each in self.arrived if (each.task_id, each.token) not in taken)
        for task_id, token in taken:
            self._on_lost(task_id, token)
        self._settle([SettleItem(task_id, token, Cause.CANCELLED) for task_id, token in taken])

    # ------------------------------------------------------------ keeping and ending

    def keep(self) -> None:
        """Say that the worker lives, and move the deadline of what it has. For a stream, whose end is noticed."""
        self.beat()
        leases = self.tokens | self.in_hand
        # Waiting to be read is not the consumers' time: a job without retries would be dead before anybody saw it.
        leases.update((each.task_id, each.token) for each in self.arrived)
        if leases:
            items = tuple((task_id, token, LEASE_MS) for task_id, token in leases.items())
            self._service.handle(self.caller, Extend(items), _ignore)

    def beat(self) -> None:
        """Say that the worker lives; its leases keep their deadlines."""
        self._service.handle(self.caller, Heartbeat(), _ignore)

    def stop_taking(self) -> None:
        """Hand back, uncharged, what was not handed on, and whatever may still come; and ask for nothing more."""
        self._is_over = True
        self.hand_back()
        if self.is_claiming:
            # A new claim ends the one that is open, and this one asks for nothing.
            self._service.handle(self.caller, Claim(0), _ignore)

    def hand_back(self) -> None:
        """Hand back, uncharged, what was not handed on."""
        waiting, self.arrived = self.arrived, deque()
        self.in_hand.clear()
        self._release(waiting)

    def give_up(self) -> None:
        """The client is gone for good: what it held goes back to others, counted as a worker that was lost."""
        text = "its consumer left without completing or failing it"
        held = [
            SettleItem(task_id, token, Cause.LEASE_LOST, b"", text) for task_id, token in self.tokens.items()
        ]
        for each in held:
            self._on_lost(each.task_id, each.token)
        self._settle(held)
        self.deregister()

    def deregister(self) -> None:
        """Close the session; what it holds goes back uncharged."""
        if self._is_gone:
            return
        self._is_gone = True
        if self._coming_back is not None:
            self._coming_back.cancel()
        self._lose_all()
        self._close()

    def _lose_all(self) -> None:
        for task_id, token in list(self.tokens.items()):
            self._on_lost(task_id, token)

    def _close(self) -> None:
        self._service.handle(self.caller, Deregister(), lambda _: self._service.disconnected(self))

    def _release(self, tasks: Iterable[Delivery]) -> None:
        self._settle([SettleItem(each.task_id, each.token, Cause.RELEASED) for each in tasks])

    def _settle(self, items: list[SettleItem]) -> None:
        if items:
            self._service.handle(self.caller, Settle(tuple(items)), _ignore)


def _ignore(_: Reply | TqError) -> None:
    """Nobody is left who could act on it; what was not done the session's grace does."""


def bytes_of(tasks: Iterable[Delivery]) -> int:
    """Of their payloads."""
    return sum([len(each.payload) for each in tasks])
