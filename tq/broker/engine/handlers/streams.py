"""Stores emitted values, and serves the readers of streams.

Readers pull a page at a time, so a slow one costs the broker no memory. A page is a bounded number of point
look-ups, done on the loop. Readers that wake together share one page, and get it over several loop turns.
"""

from asyncio import AbstractEventLoop
from collections.abc import Callable
from operator import call

from tq.broker.backend import HandlerTable, Peer, ReplyCallback
from tq.broker.engine.commit.proposer import Proposer
from tq.broker.engine.component import Component
from tq.broker.engine.waiting_reads import WaitingReads
from tq.broker.machine.commands import AppendValues
from tq.broker.machine.effects import ApplyResult, StreamExtended
from tq.broker.machine.progress import read_progress
from tq.broker.machine.records import EndedRecord
from tq.broker.machine.state import MachineState
from tq.broker.machine.workflows.rows import Segment, Stream
from tq.broker.sessions.registry import WorkerRegistry, stepped_down_error
from tq.broker.sessions.waiters import Waiters
from tq.errors import BadRequest, BrokerUnavailable, PayloadTooLarge, TaskNotFound, TqError
from tq.messages import Emit, ReadStream, Reply, StreamPage
from tq.messages.workflows import TASK
from tq.model.ids import to_text
from tq.model.limits import EMIT_BYTES_MAX
from tq.model.task import COMPLETED

VALUES_PER_TASK = 100
"""How many appended values count as one task in a log entry, since they take about as long."""


class Streams(Component):
    def __init__(
        self,
        loop: AbstractEventLoop,
        state: MachineState,
        proposer: Proposer,
        waiters: Waiters,
        registry: WorkerRegistry,
        pace: Callable[[Callable[[], None]], None] = call,
    ) -> None:
        """Create the handlers. `pace` runs a job once the event loop has time for it."""
        self._last_read: tuple[tuple[int, int, int], Segment] | None = None
        """The last read and its items, as ((log index, task's seq, after), items)."""
        self._state = state
        self._rows = state.workflows.stored
        self._proposer = proposer
        self._registry = registry
        self._waiting = WaitingReads(loop, waiters, self._page, pace)

    def handlers(self) -> HandlerTable:
        return {Emit: self._emit, ReadStream: self._read}

    def disconnected(self, peer: Peer) -> None:
        self._waiting.release(peer)

    def on_effects(self, outcome: ApplyResult) -> None:
        for effect in outcome.effects if self._waiting.count else ():
            if isinstance(effect, StreamExtended):
                self._waiting.notify(effect.task_id)

    def on_step_down(self) -> None:
        self._waiting.end_all(stepped_down_error())

    def stop(self) -> None:
        self._waiting.end_all(BrokerUnavailable("the broker is stopping; try again"))

    def _emit(self, peer: Peer, request: Emit, on_reply: ReplyCallback) -> None:
        def on_appended(reply: Reply | TqError) -> None:
            on_reply(reply)
            self._waiting.notify(request.task_id)

        size = sum(map(len, request.values))
        if size > EMIT_BYTES_MAX:
            on_reply(PayloadTooLarge(f"values: {size:,} bytes in total; send at most {EMIT_BYTES_MAX:,}"))
            return
        tasks = 1 + len(request.values) // VALUES_PER_TASK
        size += len(request.checkpoint)
        self._proposer.add(AppendValues(*request), on_appended, tasks=tasks, size=size)

    # ------------------------------------------------------------ waiting

    def _read(self, peer: Peer, request: ReadStream, on_reply: ReplyCallback) -> None:
        page = self._page(request)
        if isinstance(page, TqError) or page.item_count or page.state >= COMPLETED or not request.wait_ms:
            on_reply(page)
        else:
            self._waiting.add(peer, request.task_id, request, on_reply)

    # ------------------------------------------------------------ pages

    def _items(self, seq: int, stream: Stream, after: int) -> Segment:
        key = self._state.index, seq, after
        if self._last_read is None or self._last_read[0] != key:
            self._last_read = key, self._rows.items(seq, stream, after)
        return self._last_read[1]

    def _page(self, request: ReadStream) -> StreamPage | TqError:
        task_id, after = request.task_id, request.after
        task = self._state.live_tasks.get(task_id) or self._state.archive.get(task_id)
        if task is None:
            return TaskNotFound(f"no task {to_text(task_id)}; it was never submitted, or it has been purged")
        member = task.member if isinstance(task, EndedRecord) else task.extras and task.extras.member
        if member and member.role != TASK:
            return BadRequest(
                f"{to_text(task_id)} is a chain or group, which emits nothing; read the stream of a member"
            )
        stream = self._rows.stream(task.seq)
        items = self._items(task.seq, stream, after) if after < stream.items else Segment(0, ())
        if not isinstance(task, EndedRecord):
            progress = self._registry.progress_of(task) or read_progress(self._rows, task)
            return StreamPage(stream.items, task.state, *items, progress)
        # An attempt that completes without emitting replaces the earlier values too.
        has_last_marker = task.state == COMPLETED and stream.is_restarted_by(task.token)
        if has_last_marker and after == stream.items:
            items = Segment(task.attempts, ())
        return StreamPage(stream.items + has_last_marker, task.state, *items, read_progress(self._rows, task))
