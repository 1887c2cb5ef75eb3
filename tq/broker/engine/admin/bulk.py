"""Bulk cancel, retry and delete.

Each request selects up to 1,000 tasks, proposes their commands and counts the results. The cursor follows
submission order, so iteration ends even if tasks change state or are skipped.

A task can be retried only after its dependencies, which have lower seqs, so a retry goes oldest first. It
ends at the newest task that existed when it began, or it would chase tasks that keep failing.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from typing import TypeAlias

from tq.broker.backend import Peer, ReplyCallback
from tq.broker.engine.codec import unpack_ended
from tq.broker.engine.depth_limits import DepthLimits
from tq.broker.engine.proposer import Proposer
from tq.broker.engine.queries.batcher import ReadBatcher, as_error
from tq.broker.engine.queries.dead_letters import DeadLetterReader, GroupPage
from tq.broker.engine.queries.pagination import PageSearch
from tq.broker.engine.revivals import revivals
from tq.broker.machine.commands import CancelTask, Command, DeleteTasks, RetryTask
from tq.broker.machine.state import MachineState
from tq.broker.storage.store import Store
from tq.broker.tables import Table
from tq.errors import BadRequest, Outcome, TqError
from tq.messages import CancelMany, Changed, ForgetMany, GroupDeadLetters, ListTasks, Purged, Reply, RetryMany
from tq.task import (
    BLOCKED,
    CANCELLED,
    DEAD_LETTER,
    ENDED_STATES,
    IN_PROGRESS,
    PENDING,
    RETRYING,
    SCHEDULED,
)

BulkRequest: TypeAlias = CancelMany | RetryMany | ForgetMany

LIVE_STATES = (SCHEDULED, BLOCKED, PENDING, IN_PROGRESS, RETRYING)
RETRIABLE_STATES = (DEAD_LETTER, CANCELLED)
RETRY_ENDS_MAX = 1_000
"""Retries in progress whose end is remembered. One that is not, as after a failover, gets a new end."""


class BulkOperations:
    def __init__(
        self,
        store: Store,
        reads: ReadBatcher,
        state: MachineState,
        proposer: Proposer,
        dead_letters: DeadLetterReader,
        limits: DepthLimits,
    ) -> None:
        self._store = store
        self._reads = reads
        self._state = state
        self._proposer = proposer
        self._dead_letters = dead_letters
        self._limits = limits
        self._retry_ends: dict[RetryMany, int] = {}
        """A retry's next request, without its limit -> the last seq to retry."""

    def cancel(self, peer: Peer, request: CancelMany, on_reply: ReplyCallback) -> None:
        def change(task_ids: Sequence[bytes], next_cursor: int) -> None:
            commands = [CancelTask(task_id, request.force) for task_id in task_ids]
            self._propose(commands, next_cursor, on_reply)

        self._select(peer, request, LIVE_STATES, change, on_reply)

    def retry(self, peer: Peer, request: RetryMany, on_reply: ReplyCallback) -> None:
        def change(task_ids: Sequence[bytes], next_cursor: int) -> None:
            counts: Counter[str] = Counter()
            for each in revivals(self._state, self._limits, task_ids):
                counts.update(each)
            if refusal := self._limits.refuse(counts):
                on_reply(refusal)
                return
            commands = [RetryTask(task_id, request.max_retries) for task_id in task_ids]
            finish = self._limits.reserve_until(counts, self._updating_groups(request, on_reply))
            self._propose(commands, next_cursor, finish)

        def ordered(task_ids: list[bytes] | Exception) -> None:
            if isinstance(task_ids, Exception):
                on_reply(as_error(task_ids))
            else:
                change(task_ids, 0)

        if request.task_ids:
            self._reads.call(lambda: self._in_seq_order(request.task_ids), ordered, peer)
        else:
            self._select(peer, request, RETRIABLE_STATES, change, on_reply)

    def delete(self, peer: Peer, request: ForgetMany, on_reply: ReplyCallback) -> None:
        def change(task_ids: Sequence[bytes], next_cursor: int) -> None:
            def on_deleted(reply: Reply | TqError) -> None:
                if isinstance(reply, Purged):
                    reply = Changed(reply.purged, len(task_ids) - reply.purged, next_cursor)
                finish(reply)

            finish = self._updating_groups(request, on_reply)
            if not task_ids:
                on_reply(Changed(0, 0, next_cursor))
                return
            # Tasks selected by state may have been retried and completed since.
            state = 0 if request.task_ids else DEAD_LETTER if request.fingerprint else request.state
            self._proposer.add(DeleteTasks(tuple(task_ids), state), on_deleted, tasks=len(task_ids))

        self._select(peer, request, ENDED_STATES, change, on_reply)

    # ------------------------------------------------------------ selecting tasks

    def _select(
        self,
        peer: Peer,
        request: BulkRequest,
        states: tuple[int, ...],
        change: Callable[[Sequence[bytes], int], None],
        on_reply: ReplyCallback,
    ) -> None:
        """Select this request's tasks and pass them to `change` with the next cursor."""
        if request.task_ids:
            change(request.task_ids, 0)
            return
        if request.state and request.state not in states:
            on_reply(BadRequest("status: this operation does not apply to tasks with that status"))
            return

        def found(result: GroupPage | Exception) -> None:
            if isinstance(result, Exception):
                on_reply(result if isinstance(result, TqError) else TqError(f"reading failed: {result}"))
                return
            rows, next_cursor, _ = result
            if isinstance(request, RetryMany):
                if (count := max(1, self._count_fitting(rows))) < len(rows):
                    rows, next_cursor = rows[:count], rows[count - 1][0]
                rows, next_cursor = self._up_to_end(request, rows, next_cursor)
            change([task_id for _, task_id in rows], next_cursor)

        if not isinstance(request, CancelMany) and request.fingerprint:
            self._select_from_group(peer, request, found)
            return
        wanted = ListTasks(
            request.state,
            request.task_type,
            request.queue,
            request.limit,
            cursor=request.cursor,
            oldest_first=isinstance(request, RetryMany),
        )
        PageSearch(self._store, self._reads, self._state, wanted, states).run(found, peer)

    def _select_from_group(
        self,
        peer: Peer,
        request: RetryMany | ForgetMany,
        found: Callable[[GroupPage | Exception], None],
    ) -> None:
        chosen = GroupDeadLetters(request.task_type, request.queue)
        self._dead_letters.page(
            peer,
            chosen,
            request.fingerprint,
            limit=request.limit,
            cursor=request.cursor,
            done=found,
            oldest_first=isinstance(request, RetryMany),
        )

    def _count_fitting(self, rows: list[tuple[int, bytes]]) -> int:
        """Count the leading tasks for which the queues have space. The next page has the others."""
        rooms: dict[str, int] = {}
        for position, counts in enumerate(revivals(self._state, self._limits, (row[1] for row in rows))):
            for queue, count in counts.items():
                rooms[queue] = (rooms[queue] if queue in rooms else self._limits.room(queue)) - count
                if rooms[queue] < 0:
                    return position
        return len(rows)

    def _up_to_end(
        self, request: RetryMany, rows: list[tuple[int, bytes]], next_cursor: int
    ) -> tuple[list[tuple[int, bytes]], int]:
        """Cut a retry's page at its end, and remember the end for the next request."""
        end = self._retry_ends.pop(request._replace(limit=0), self._state.sequence)
        if not 0 < next_cursor < end:
            return [row for row in rows if row[0] <= end], 0
        if len(self._retry_ends) >= RETRY_ENDS_MAX:
            del self._retry_ends[next(iter(self._retry_ends))]
        self._retry_ends[request._replace(limit=0, cursor=next_cursor)] = end
        return rows, next_cursor

    def _in_seq_order(self, task_ids: Sequence[bytes]) -> list[bytes]:
        """Runs on the disk thread. Ids of tasks that have not finished come first."""
        values = self._store.get_many(Table.ENDED, task_ids)
        seqs = [0 if value is None else unpack_ended(value).seq for value in values]
        return [task_id for _, task_id in sorted(zip(seqs, task_ids, strict=True))]

    def _updating_groups(self, request: RetryMany | ForgetMany, on_reply: ReplyCallback) -> ReplyCallback:
        """Wrap the callback so that the cached dead-letter groups are updated before the reply."""
        if not request.fingerprint:
            return on_reply

        def finish(reply: Reply | TqError) -> None:
            if isinstance(reply, Changed):
                self._dead_letters.on_removed(request.fingerprint, reply.done)
            on_reply(reply)

        return finish

    # ------------------------------------------------------------ proposing

    def _propose(self, commands: Sequence[Command], next_cursor: int, on_reply: ReplyCallback) -> None:
        """Propose the commands. Rejected ones count as skipped; any other error becomes the reply."""
        left, done, skipped = len(commands), 0, 0
        failure: TqError | None = None

        def changed(reply: Reply | TqError) -> None:
            nonlocal left, done, skipped, failure
            left -= 1
            if not isinstance(reply, TqError):
                done += 1
            elif reply.outcome is Outcome.REJECTED:
                skipped += 1
            else:
                failure = reply
            if not left:
                on_reply(failure or Changed(done, skipped, next_cursor))

        if not commands:
            on_reply(Changed(0, 0, next_cursor))
        for command in commands:
            self._proposer.add(command, changed)
