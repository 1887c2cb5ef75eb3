"""Stores published values, and serves their readers. Reading one name looks up the task and one row."""

from asyncio import AbstractEventLoop
from collections.abc import Callable

from tq.broker.backend import HandlerTable, Peer, ReplyCallback
from tq.broker.engine.commit.proposer import Proposer
from tq.broker.engine.component import Component
from tq.broker.engine.waiting_reads import WaitingReads
from tq.broker.machine.commands import SetPublished
from tq.broker.machine.state import MachineState
from tq.broker.machine.workflows.rows import published_key
from tq.broker.sessions.registry import stepped_down_error
from tq.broker.sessions.waiters import Waiters
from tq.errors import BrokerUnavailable, TaskNotFound, TqError
from tq.messages import PublishedValue, PublishedValues, PublishValues, ReadPublished, Reply
from tq.model.ids import to_text
from tq.model.limits import WAITING_READERS_MAX

FULL_RETRY_MS = 500
TASKS_PER_WRITE = 10
"""How many tasks one write of published values counts as in a log entry. It may rewrite 100 names."""


class PublishedHandlers(Component):
    def __init__(
        self,
        loop: AbstractEventLoop,
        state: MachineState,
        proposer: Proposer,
        waiters: Waiters,
        pace: Callable[[Callable[[], None]], None],
    ) -> None:
        """Create the handlers. `pace` runs a job once the event loop has time for it."""
        self._state = state
        self._proposer = proposer
        self._waiting: WaitingReads[ReadPublished] = WaitingReads(
            loop, waiters, lambda request: read_published(state, request), pace
        )

    def handlers(self) -> HandlerTable:
        return {PublishValues: self._publish, ReadPublished: self._read}

    def disconnected(self, peer: Peer) -> None:
        self._waiting.release(peer)

    def on_step_down(self) -> None:
        self._waiting.end_all(stepped_down_error())

    def stop(self) -> None:
        self._waiting.end_all(BrokerUnavailable("the broker is stopping; try again"))

    def _publish(self, peer: Peer, request: PublishValues, on_reply: ReplyCallback) -> None:
        def on_stored(reply: Reply | TqError) -> None:
            on_reply(reply)
            if self._waiting.count and not isinstance(reply, TqError):
                for entry, _ in request.values:
                    self._waiting.notify((request.task_id, entry.name))

        size = sum(len(value) + len(entry.name) + len(entry.step) for entry, value in request.values)
        self._proposer.add(SetPublished(*request), on_stored, tasks=TASKS_PER_WRITE, size=size)

    def _read(self, peer: Peer, request: ReadPublished, on_reply: ReplyCallback) -> None:
        reply = read_published(self._state, request)
        if isinstance(reply, TqError) or reply.is_decided or not (request.wait_ms and request.name):
            on_reply(reply)
        elif self._waiting.count >= WAITING_READERS_MAX:
            text = f"{WAITING_READERS_MAX:,} readers are already waiting for published values; try again"
            on_reply(BrokerUnavailable(text, retry_after_ms=FULL_RETRY_MS))
        else:
            self._waiting.add(peer, (request.task_id, request.name), request, on_reply)


def read_published(state: MachineState, request: ReadPublished) -> PublishedValues | TaskNotFound:
    task_id = request.task_id
    task = state.live_tasks.get(task_id) or state.archive.get(task_id)
    if task is None:
        return TaskNotFound(f"no task {to_text(task_id)}; it was never submitted, or it has been purged")
    stored = state.workflows.stored
    names = (
        [request.name] if request.name else [entry.name for entry, _ in stored.published(task.seq).entries]
    )
    found = ((name, stored.read(published_key(task.seq, name))) for name in names)
    return PublishedValues(task.state, tuple(PublishedValue(name, value) for name, value in found if value))
