"""CompleteJob, FailJob and RetryJob: a job is ended by its id, by anybody, however often.

A job that a client of this broker holds is settled with the lease it was handed out by, and one that another node
handed out by its id. Otherwise its client lost it: the stream broke, half an hour passed. StackDuck does not know of ownership
and answers yes all the same; what is done then is what comes closest and never runs a job that its worker says is done.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import NamedTuple, TypeAlias

from tq.broker.service import Caller, Service
from tq.broker.stackduck.grpc.leases import Held, Holdings
from tq.broker.stackduck.model.enqueue import retry_delay_s
from tq.broker.stackduck.model.jobs import delay_of
from tq.broker.stackduck.model.names import QUEUE
from tq.errors import InvalidStatus, LeaseLost, Outcome, OutcomeUnknown, TaskNotFound, TqError
from tq.ids import to_text
from tq.messages import SETTLED_OK, Cancel, GetTask, Reply, Retry, Settle, Settled, SettleItem
from tq.task import DEAD_LETTER, IN_PROGRESS, Cause, TaskView

Done: TypeAlias = Callable[[bool | Exception], None]
"""True: it was done. Called once, at once or later, on the loop."""
Detour: TypeAlias = Callable[[Caller], Coroutine[None, None, bool]]
"""What is done about a job that nobody holds here any more. Raises TqError, TaskNotFound among others."""


AGAIN_S, AGAIN_UNTIL_S = 0.2, 8.0
"""How often, and for how long, the end of a job that is held is tried again while nobody can take it."""
_DETOURS = frozenset({GetTask, Cancel, Retry})
"""What a worker's word about a job that nobody holds any more may take: whoever may end jobs may have this done."""


class _Elsewhere(NamedTuple):
    """What stands for `Held` when the job was not handed out here."""

    retry_count: int
    max_retries: int
    delay_s: int
    token: int = 0


_ItemOf: TypeAlias = Callable[[Held | _Elsewhere], SettleItem]


class _Ending(NamedTuple):
    """One that is under way. until: on the loop's clock, how long it is tried."""

    caller: Caller
    job_id: bytes
    held: Held
    item: SettleItem
    done: Done
    otherwise: Detour
    until: float


class Endings:
    """A job that is held is ended without a task of its own, as nearly all are; only the detours are coroutines."""

    def __init__(self, service: Service, holdings: Holdings) -> None:
        self._service = service
        self._holdings = holdings
        self._detours: set[asyncio.Task[bool]] = set()
        """As many as there are calls under way, at most."""

    def complete(self, caller: Caller, job_id: bytes, error: str, done: Done) -> None:
        """The job is done. One that waits again is cancelled, where it cannot be ended by its id; one that has ended already
        stays as it is."""

        def item(held: Held | _Elsewhere) -> SettleItem:
            return SettleItem(job_id, held.token, Cause.DONE)

        self._end(caller, job_id, item, done, otherwise=lambda who: self._complete_unheld(who, job_id))

    def fail(self, caller: Caller, job_id: bytes, error: str, done: Done) -> None:
        """This attempt failed. A job that nobody holds waits to run again, or has ended, and stays as it is."""

        def item(held: Held | _Elsewhere) -> SettleItem:
            return SettleItem(job_id, held.token, Cause.ERROR, b"", error)

        self._end(caller, job_id, item, done, otherwise=lambda who: self._fail_unheld(who, job_id, error))

    def retry(self, caller: Caller, job_id: bytes, error: str, done: Done) -> None:
        """Run it again after its delay, even if its retries are used up; a dead-lettered one is brought back."""

        def item(held: Held | _Elsewhere) -> SettleItem:
            if held.retry_count < held.max_retries:
                return SettleItem(job_id, held.token, Cause.ERROR, b"", error)
            # One more failure would bury it; what is handed back costs nothing.
            delay_ms = retry_delay_s(held.delay_s, held.retry_count) * 1000
            return SettleItem(job_id, held.token, Cause.SNOOZED, b"", error, delay_ms)

        self._end(caller, job_id, item, done, otherwise=lambda who: self._retry_unheld(who, job_id, error))

    # ------------------------------------------------------------ with the lease

    def _end(
        self,
        caller: Caller,
        job_id: bytes,
        item_of: _ItemOf,
        done: Done,
        *,
        otherwise: Detour,
    ) -> None:
        held = self._holdings.find(job_id)
        if held is None:
            self._go(lambda who: self._end_elsewhere(who, job_id, item_of, otherwise), caller, done)
            return
        until = asyncio.get_running_loop().time() + AGAIN_UNTIL_S
        self._settle(_Ending(caller, job_id, held, item_of(held), done, otherwise, until))

    def _settle(self, ending: _Ending) -> None:
        caller = ending.caller._replace(peer=ending.held.taker)
        self._service.handle(caller, Settle((ending.item,)), partial(self._settled, ending))

    def _settled(self, ending: _Ending, reply: Reply | TqError) -> None:
        if isinstance(reply, TqError):
            loop = asyncio.get_running_loop()
            # While another node becomes leader, say. The lease makes it safe to say so twice.
            is_early = isinstance(reply, LeaseLost) and ending.held.taker.is_away
            if (is_early or reply.outcome is not Outcome.REJECTED) and loop.time() < ending.until:
                loop.call_later(AGAIN_S, self._settle, ending)
            else:
                ending.done(reply)
            return
        assert isinstance(reply, Settled)
        self._holdings.drop(ending.job_id, ending.item.token)
        if reply.codes[0] == SETTLED_OK:
            ending.done(True)
        else:
            self._go(ending.otherwise, ending.caller, ending.done)  # the lease is not held any more

    def _go(self, detour: Detour, caller: Caller, done: Done) -> None:
        def ended(task: asyncio.Task[bool]) -> None:
            self._detours.discard(task)
            if not task.cancelled():
                error = task.exception()
                done(error if isinstance(error, Exception) else task.result())

        task = asyncio.get_running_loop().create_task(detour(caller._replace(also=_DETOURS)))
        self._detours.add(task)
        task.add_done_callback(ended)

    # ------------------------------------------------------------ without it

    async def _end_elsewhere(
        self, caller: Caller, job_id: bytes, item_of: _ItemOf, otherwise: Detour
    ) -> bool:
        """Another node of the cluster may have handed it out, or this broker before it restarted."""
        if not self._service.capabilities.ends_by_id:
            # No rate limit holds up the end of a job, wherever it is told.
            view = await self._view(caller._replace(has_paid=True), job_id)
            item = item_of(_Elsewhere(view.retry_count, view.max_retries, delay_of(view)))
            if view.state == IN_PROGRESS and await self._end_run(caller, item, view.token):
                return True
        return await otherwise(caller)

    async def _end_run(self, caller: Caller, item: SettleItem, token: int) -> bool:
        """An end that was lost with a leader is said again, but only while the same run goes on: it names no lease."""
        loop = asyncio.get_running_loop()
        until = loop.time() + AGAIN_UNTIL_S
        while True:
            try:
                return await self._is_settled(caller, item)
            except OutcomeUnknown:
                if loop.time() >= until:
                    raise
            await asyncio.sleep(AGAIN_S)
            view = await self._view(caller._replace(has_paid=True), item.task_id)
            if view.state != IN_PROGRESS or view.token != token:
                return False

    async def _complete_unheld(self, caller: Caller, job_id: bytes) -> bool:
        if await self._end_by_id(caller, SettleItem(job_id, 0, Cause.DONE)):
            return True
        view = await self._view(caller, job_id)
        # Ended by its id it has ended, though it may not show yet: its end is written down when PostgreSQL is back, and
        # a cancellation would come first.
        if not (view.has_ended or self._service.capabilities.ends_by_id):
            with suppress(InvalidStatus):  # it ended meanwhile
                await self._service.call(caller, Cancel(job_id, force=True))
        return True

    async def _fail_unheld(self, caller: Caller, job_id: bytes, error: str) -> bool:
        if not await self._end_by_id(caller, SettleItem(job_id, 0, Cause.ERROR, b"", error)):
            await self._view(caller, job_id)
        return True

    async def _retry_unheld(self, caller: Caller, job_id: bytes, error: str) -> bool:
        # A snooze that names an error is a retry that no limit stops.
        if await self._end_by_id(caller, SettleItem(job_id, 0, Cause.SNOOZED, b"", error or "retried")):
            return True
        view = await self._view(caller, job_id)
        if view.state == DEAD_LETTER:
            await self._service.call(caller, Retry(job_id))
        return not view.has_ended or view.state == DEAD_LETTER

    async def _end_by_id(self, caller: Caller, item: SettleItem) -> bool:
        """For a backend that several brokers share: the job may be out at any of them. False when it was not running."""
        if not self._service.capabilities.ends_by_id:
            return False
        is_settled = await self._is_settled(caller, item)
        self._holdings.forget(item.task_id)
        return is_settled

    async def _is_settled(self, caller: Caller, item: SettleItem) -> bool:
        reply = await self._service.call(caller, Settle((item,)))
        assert isinstance(reply, Settled)
        return reply.codes[0] == SETTLED_OK

    async def _view(self, caller: Caller, job_id: bytes) -> TaskView:
        reply = await self._service.call(caller, GetTask(job_id))
        assert isinstance(reply, TaskView)
        if reply.queue != QUEUE:
            # Whoever may work on StackDuck's jobs may end those, and no other task.
            raise TaskNotFound(f"no job {to_text(job_id)}")
        return reply
