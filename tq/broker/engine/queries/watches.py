"""Serves clients that wait for results: `GetTask` long polls, and `Watch` of already finished tasks.

Watched results can total gigabytes, so they are read and sent in chunks. The reply carries the first chunk
and all unknown ids. The rest follows as pushes, one at a time per peer, subject to backpressure and the
output budget. A result that has to wait is not kept in memory, but read again.
"""

from asyncio import AbstractEventLoop, TimerHandle
from collections.abc import Callable, Container, Sequence
from functools import partial
from itertools import islice
from typing import NamedTuple

from tq.broker.backend import Peer, ReplyCallback, is_behind, namespace_of
from tq.broker.engine.queries.batcher import ReadBatcher, as_error
from tq.broker.engine.queries.pagination import variable_size
from tq.broker.engine.queries.views import ViewReader
from tq.broker.machine.state import MachineState
from tq.broker.output.budget import SMALL_BYTES, Release, output_of, take_room
from tq.broker.output.message_size import message_bytes
from tq.broker.sessions.waiters import Waiters
from tq.broker.storage.store import Store
from tq.broker.tables import Table
from tq.errors import BrokerUnavailable
from tq.messages import GetTask, TaskEnded, Watching
from tq.model.task import TaskView


class _Poll(NamedTuple):
    request: GetTask
    on_reply: ReplyCallback
    timer: TimerHandle
    unregister: Callable[[], None]

    def close(self) -> None:
        self.timer.cancel()
        self.unregister()


class LongPolls:
    def __init__(
        self,
        loop: AbstractEventLoop,
        waiters: Waiters,
        live_ids: Container[bytes],
        reply_now: Callable[[Peer, GetTask, ReplyCallback], None],
    ) -> None:
        """Create the registry of long polls.

        live_ids: the ids of the unfinished tasks.
        reply_now: replies with a task's current state.
        """
        self._loop = loop
        self._waiters = waiters
        self._live_ids = live_ids
        self._reply_now = reply_now
        self._open: dict[Peer, dict[object, _Poll]] = {}

    def add(self, peer: Peer, request: GetTask, on_reply: ReplyCallback) -> None:
        """Reply when the task finishes or `wait_ms` elapses."""
        key = object()
        unregister = self._waiters.add_callback(request.task_id, partial(self._on_finished, peer, key))
        timer = self._loop.call_later(request.wait_ms / 1000, self._end, peer, key)
        self._open.setdefault(peer, {})[key] = _Poll(request, on_reply, timer, unregister)

    def end_all(self) -> None:
        """Reply to every poll with its task's current state."""
        for peer in list(self._open):
            for wait in self._open.pop(peer).values():
                wait.close()
                self._reply_now(peer, wait.request, wait.on_reply)

    def release(self, peer: Peer) -> None:
        """Fail a disconnected peer's polls without reading their tasks."""
        for wait in self._open.pop(peer, {}).values():
            wait.close()
            wait.on_reply(BrokerUnavailable("the client disconnected"))

    def _on_finished(self, peer: Peer, key: object) -> None:
        """Complete the poll, unless the task was retried before this notification."""
        wait = self._open.get(peer, {}).get(key)
        if wait is not None and wait.request.task_id in self._live_ids:
            unregister = self._waiters.add_callback(
                wait.request.task_id, partial(self._on_finished, peer, key)
            )
            self._open[peer][key] = wait._replace(unregister=unregister)
        else:
            self._end(peer, key)

    def _end(self, peer: Peer, key: object) -> None:
        waits = self._open.get(peer, {})
        wait = waits.pop(key, None)
        if wait is None:
            # The poll ended while the finished task was being read.
            return
        if not waits:
            del self._open[peer]
        wait.close()
        self._reply_now(peer, wait.request, wait.on_reply)


CHUNK_BYTES = 2 * 1024 * 1024
"""Bytes of results and errors per chunk, which the last result may exceed: a few milliseconds of work."""
CHUNK_ATTEMPTS = 500
"""The most past attempts that are read for one chunk of results. Each is stored with its logs."""
CHUNK_TASKS = 500
POLL_SECONDS, POLL_SECONDS_MAX = 0.005, 0.5
"""Exponential backoff for checking whether a slow peer has caught up."""


class _FirstChunk(NamedTuple):
    """The result of the first read for a watch of finished tasks.

    views: the first chunk, with None for ids not in the store.
    later, missing: the remaining ids that are, and are not, in the store.
    """

    views: dict[bytes, TaskView | None]
    later: Sequence[bytes] = ()
    missing: Sequence[bytes] = ()


class FinishedTaskSender:
    def __init__(
        self,
        loop: AbstractEventLoop,
        store: Store,
        reads: ReadBatcher,
        views: ViewReader,
        state: MachineState,
        waiters: Waiters,
    ) -> None:
        self._loop = loop
        self._store = store
        self._reads = reads
        self._views = views
        self._state = state
        self._waiters = waiters
        # Unsent task ids per peer, in order. A missing entry means that the peer has disconnected.
        self._unsent: dict[Peer, dict[bytes, None]] = {}

    def open(self, peer: Peer) -> None:
        """Register a peer that watches tasks. Call this for every Watch, before the other methods."""
        self._unsent.setdefault(peer, {})

    def send(self, peer: Peer, views: Sequence[TaskView]) -> None:
        """Push tasks that have just finished, now or later."""
        push = TaskEnded(tuple(views))
        size = message_bytes(push)
        if (size <= SMALL_BYTES or not is_behind(peer)) and take_room(peer, size):
            peer.push(push)
        else:
            self._enqueue(peer, {view.task_id: None for view in views})

    def reply_to_watch(self, peer: Peer, task_ids: Sequence[bytes], on_reply: ReplyCallback) -> None:
        """Reply to a Watch. task_ids: the watched ids that are not live."""

        def found(result: _FirstChunk | Exception) -> None:
            if isinstance(result, Exception):
                on_reply(as_error(result))
                return
            ended = tuple(view for view in result.views.values() if view is not None)
            missing = [task_id for task_id, view in result.views.items() if view is None]
            on_reply(Watching(ended, tuple(self._unknown(peer, (*missing, *result.missing)))))
            self._enqueue(peer, dict.fromkeys(result.later))

        self._reads.call(lambda: self._first(task_ids), found, peer)

    def release(self, peer: Peer) -> None:
        """Drop the unsent results of a disconnected peer."""
        self._unsent.pop(peer, None)

    # ------------------------------------------------------------ later chunks

    def _enqueue(self, peer: Peer, task_ids: dict[bytes, None]) -> None:
        unsent = self._unsent.get(peer)
        if unsent is None or not task_ids:
            return
        is_sending = bool(unsent)
        unsent.update(task_ids)
        if not is_sending:
            self._loop.call_soon(self._send_next, peer)

    def _send_next(self, peer: Peer, poll_s: float = POLL_SECONDS) -> None:
        """Read the next chunk. Runs one loop iteration after a push, when backpressure is visible."""
        unsent = self._unsent.get(peer)
        if not unsent:
            return
        if is_behind(peer):
            self._loop.call_later(poll_s, self._send_next, peer, min(2 * poll_s, POLL_SECONDS_MAX))
            return
        self._read_next(peer)

    def _read_next(self, peer: Peer, release: Release | None = None) -> None:
        """Read the next chunk for a peer.

        release: frees the room that the output budget has reserved for the chunk.
        """
        task_ids = list(islice(self._unsent.get(peer, ()), CHUNK_TASKS))
        self._reads.call(lambda: self._read_chunk(task_ids), partial(self._push_chunk, peer, release), peer)

    def _push_chunk(
        self, peer: Peer, release: Release | None, result: dict[bytes, TaskView | None] | Exception
    ) -> None:
        if release is not None:
            release()
        unsent = self._unsent.get(peer)
        if unsent is None or isinstance(result, BrokerUnavailable):
            return  # the peer disconnected, or the broker is stopping
        if isinstance(result, Exception):
            unsent.clear()
            peer.dismiss(as_error(result))
            return
        push = TaskEnded(tuple(view for view in result.values() if view is not None))
        output = output_of(peer)
        if release is None and output is not None and not take_room(peer, size := message_bytes(push)):
            start = partial(self._read_next, peer)
            output.wait(peer, size, start, lambda _: self._send_later(peer), namespace_of(peer))
            return
        for task_id in result:
            unsent.pop(task_id, None)
        # Tasks deleted since the reply are skipped.
        self._unknown(peer, [task_id for task_id, view in result.items() if view is None])
        if push.tasks:
            peer.push(push)
        if unsent:
            # Only when non-empty: `_enqueue` takes an empty map to mean that no send is scheduled.
            self._loop.call_soon(self._send_next, peer)

    def _send_later(self, peer: Peer) -> None:
        self._loop.call_later(POLL_SECONDS_MAX, self._send_next, peer)

    def _unknown(self, peer: Peer, missing: Sequence[bytes]) -> list[bytes]:
        """Return the ids that no task has. A task that was retried during the read is watched instead."""
        unknown = []
        for task_id in missing:
            if task_id in self._state.live_tasks:
                self._waiters.watch(peer, task_id)
            else:
                unknown.append(task_id)
        return unknown

    # ------------------------------------------------------------ on the disk thread

    def _first(self, task_ids: Sequence[bytes]) -> _FirstChunk:
        views = self._read_chunk(task_ids)
        rest = task_ids[len(views) :]
        if not rest:
            return _FirstChunk(views)
        rows = self._store.get_many(Table.ENDED, rest)
        missing = [task_id for task_id, row in zip(rest, rows, strict=True) if row is None]
        later = [task_id for task_id, row in zip(rest, rows, strict=True) if row is not None]
        return _FirstChunk(views, later, missing)

    def _read_chunk(self, task_ids: Sequence[bytes]) -> dict[bytes, TaskView | None]:
        """Read the first tasks, up to the chunk limits."""
        views: dict[bytes, TaskView | None] = {}
        budget, attempts = CHUNK_BYTES, 0
        for task_id in islice(task_ids, CHUNK_TASKS):
            view = views[task_id] = self._views.ended(task_id, whole=False)
            if view is not None:
                budget -= variable_size(view)
                attempts += len(view.attempts[1:])
            if budget <= 0 or attempts >= CHUNK_ATTEMPTS:
                break
        return views
