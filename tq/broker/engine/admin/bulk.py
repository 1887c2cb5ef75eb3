"""Bulk cancel, replay, retry and delete.

Each request selects up to 1,000 tasks, proposes their commands and counts the results. The cursor follows
submission order, so iteration ends even if tasks change state or are skipped.

A task can be retried only after its dependencies, which have lower seqs, so a retry goes oldest first. It
ends at the newest task that existed when it began, or it would chase tasks that keep failing.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import TypeAlias

from tq.broker.backend import Peer, ReplyCallback
from tq.broker.engine.admin.selection import Selected, read_selected, why_kept
from tq.broker.engine.commit.proposer import Proposer
from tq.broker.engine.limits.depth_limits import DepthLimits
from tq.broker.engine.limits.revivals import revivals
from tq.broker.engine.queries.batcher import ReadBatcher, as_error
from tq.broker.engine.queries.dead_letters import DeadLetterReader, GroupPage
from tq.broker.engine.queries.pagination import IndexPage, PageSearch
from tq.broker.engine.queries.parked import page_of_parked
from tq.broker.machine.commands import CancelTask, Command, DeleteTasks, ReplayTask, RetryTask
from tq.broker.machine.exhaustion import exhaustion_of
from tq.broker.machine.parking import PARKED_WEIGHT
from tq.broker.machine.state import MachineState
from tq.broker.machine.workflows.exhausted_retries import RESTART_CHILDREN_MAX
from tq.broker.storage.store import Store
from tq.errors import BadRequest, Outcome, TqError
from tq.messages import (
    CancelMany,
    Changed,
    ForgetMany,
    GroupDeadLetters,
    ListTasks,
    Purged,
    ReplayMany,
    Reply,
    RetryMany,
)
from tq.messages.workflows import TASK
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

BulkRequest: TypeAlias = CancelMany | ReplayMany | RetryMany | ForgetMany
Refusals: TypeAlias = dict[bytes, str]
"""task id -> why its command changed nothing"""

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
            def count(refusals: Refusals) -> None:
                on_reply(Changed(len(task_ids) - len(refusals), len(refusals), next_cursor))

            commands = {
                task_id: CancelTask(task_id, request.force, request.unstarted, request.compensate)
                for task_id in task_ids
            }
            self._propose(commands, count, on_reply)

        self._select(peer, request, LIVE_STATES, change, on_reply)

    def replay(self, peer: Peer, request: ReplayMany, on_reply: ReplyCallback) -> None:
        def change(task_ids: Sequence[bytes], next_cursor: int) -> None:
            chosen = task_ids if request.task_ids else filter(self._may_be_replayed, task_ids)
            commands = {task_id: ReplayTask(task_id) for task_id in chosen}

            def count(refusals: Refusals) -> None:
                on_reply(_changed(len(commands), list(refusals.values()), next_cursor))

            self._propose(commands, count, on_reply)

        self._select(peer, request, (SCHEDULED, BLOCKED), change, on_reply)

    def _may_be_replayed(self, task_id: bytes) -> bool:
        """Ordinary delayed tasks, chains and groups cost no command, and do not count as skipped."""
        task = self._state.live_tasks.get(task_id)
        if task is None or (extras := task.extras) is None or extras.exhaustion is not None:
            return False
        is_composite = extras.member is not None and extras.member.role != TASK
        return extras.parking is not None or (extras.is_owner and not is_composite)

    def retry(self, peer: Peer, request: RetryMany, on_reply: ReplyCallback) -> None:
        def change(tasks: list[Selected], next_cursor: int) -> None:
            tasks.sort()
            if not request.task_ids:
                if (count := max(1, self._count_fitting(tasks))) < len(tasks):
                    tasks, next_cursor = tasks[:count], tasks[count - 1].seq
                tasks, next_cursor = self._up_to_end(request, tasks, next_cursor)
            self._retry_selected(request, tasks, next_cursor, on_reply)

        if request.parked:
            self._retry_parked(request, on_reply)
        else:
            self._select_ended(peer, request, RETRIABLE_STATES, change, on_reply)

    def _retry_parked(self, request: RetryMany, on_reply: ReplyCallback) -> None:
        """These tasks already count as waiting, so they need no room in their queues."""
        task_ids, next_cursor = list(request.task_ids), 0
        if not task_ids:
            wanted = ListTasks(request.state, request.task_type, request.queue, request.limit)
            wanted = wanted._replace(
                cursor=request.cursor, fingerprint=request.fingerprint, oldest_first=True
            )
            page = page_of_parked(self._state, wanted, (self._state.exhausted,))
            if isinstance(page, TqError):
                on_reply(page)
                return
            found = [Selected(seq, task_id, BLOCKED, task_id, BLOCKED) for seq, task_id in page[0]]
            tasks, next_cursor = self._up_to_end(request, found, page[1])
            task_ids = [task.task_id for task in tasks]

        def count(refusals: Refusals) -> None:
            on_reply(_changed(len(task_ids), list(refusals.values()), next_cursor))

        commands = {
            task_id: RetryTask(task_id, request.max_retries, request.restart, parked=True)
            for task_id in task_ids
        }
        self._propose(commands, count, on_reply)

    def _retry_selected(
        self, request: RetryMany, tasks: list[Selected], next_cursor: int, on_reply: ReplyCallback
    ) -> None:
        task_ids = [task.task_id for task in tasks]
        counts: Counter[str] = Counter()
        for each in revivals(self._state, self._limits, task_ids):
            counts.update(each)
        if refusal := self._limits.refuse(counts):
            on_reply(refusal)
            return
        commands = {task_id: RetryTask(task_id, request.max_retries, request.restart) for task_id in task_ids}
        finish = self._limits.reserve_until(counts, self._updating_groups(request, on_reply))

        def count(refusals: Refusals) -> None:
            retried_runs = {task.run_id for task in tasks if task.task_id not in refusals}

            def is_covered(task: Selected) -> bool:
                """Whether the retry of another task of its run has revived or discarded it."""
                is_restarted = request.restart and (task.run_id in retried_runs or task.is_being_deleted)
                return is_restarted or task.task_id in self._state.live_tasks

            reasons = [
                refusals[task.task_id] if task.state in RETRIABLE_STATES else ""
                for task in tasks
                if task.task_id in refusals and not (task.state in RETRIABLE_STATES and is_covered(task))
            ]
            finish(_changed(len(tasks), reasons, next_cursor))

        self._propose(commands, count, finish)

    def delete(self, peer: Peer, request: ForgetMany, on_reply: ReplyCallback) -> None:
        finish = self._updating_groups(request, on_reply)
        # A task selected by its state may have been retried and completed since.
        wanted = 0 if request.task_ids else DEAD_LETTER if request.fingerprint else request.state

        def change(tasks: list[Selected], next_cursor: int) -> None:
            commands: dict[bytes, Command] = {}
            for task in tasks:
                is_deletable = task.run_id == task.task_id or (request.root_causes and task.has_failed_run)
                if is_deletable and task.state and wanted in (0, task.state):
                    commands[task.run_id] = DeleteTasks((task.run_id,), task.run_state)

            def count(refusals: Refusals) -> None:
                deleted = commands.keys() - refusals.keys()
                kept = [task for task in tasks if task.run_id not in deleted and not task.is_being_deleted]
                finish(_changed(len(tasks), list(map(why_kept, kept)), next_cursor))

            self._propose(commands, count, finish)

        if request.task_ids and not request.root_causes:
            self._delete_named(peer, request.task_ids, finish)
        else:
            self._select_ended(peer, request, ENDED_STATES, change, on_reply)

    def _delete_named(self, peer: Peer, task_ids: tuple[bytes, ...], on_reply: ReplyCallback) -> None:
        """Propose before reading, which keeps the deletion in order with the client's other requests."""

        def on_deleted(reply: Reply | TqError) -> None:
            if not isinstance(reply, Purged):
                on_reply(reply)
                return
            changed = Changed(reply.purged, len(task_ids) - reply.purged, 0)

            def explain(tasks: list[Selected] | Exception) -> None:
                found = [] if isinstance(tasks, Exception) else tasks
                reasons = (why_kept(task) for task in found if not task.is_being_deleted)
                on_reply(changed._replace(reason=next(filter(None, reasons), "")))

            if changed.skipped:
                self._reads.call(lambda: read_selected(self._store, task_ids), explain, peer)
            else:
                on_reply(changed)

        self._proposer.add(DeleteTasks(task_ids, 0), on_deleted, tasks=len(task_ids))

    # ------------------------------------------------------------ selecting tasks

    def _select_ended(
        self,
        peer: Peer,
        request: RetryMany | ForgetMany,
        states: tuple[int, ...],
        change: Callable[[list[Selected], int], None],
        on_reply: ReplyCallback,
    ) -> None:
        """Like `_select`, with each task's state and run."""

        def describe(task_ids: Sequence[bytes], next_cursor: int) -> None:
            def described(tasks: list[Selected] | Exception) -> None:
                if isinstance(tasks, Exception):
                    on_reply(as_error(tasks))
                elif request.task_ids:
                    change(tasks, next_cursor)
                else:
                    causes_only = request.root_causes or bool(request.fingerprint)
                    matching = [one for one in tasks if one.state and not (causes_only and one.is_propagated)]
                    change(matching, next_cursor)

            self._reads.call(lambda: read_selected(self._store, task_ids), described, peer)

        self._select(peer, request, states, describe, on_reply)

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

        def found(result: GroupPage | IndexPage | Exception) -> None:
            if isinstance(result, Exception):
                on_reply(result if isinstance(result, TqError) else TqError(f"reading failed: {result}"))
                return
            rows, next_cursor = result[:2]
            change([task_id for _, task_id in rows], next_cursor)

        if isinstance(request, RetryMany | ForgetMany) and request.fingerprint:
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

    def _count_fitting(self, tasks: list[Selected]) -> int:
        """Count the leading tasks for which the queues have space. The next page has the others."""
        rooms: dict[str, int] = {}
        task_ids = (task.task_id for task in tasks)
        for position, counts in enumerate(revivals(self._state, self._limits, task_ids)):
            for queue, count in counts.items():
                rooms[queue] = (rooms[queue] if queue in rooms else self._limits.room(queue)) - count
                if rooms[queue] < 0:
                    return position
        return len(tasks)

    def _up_to_end(
        self, request: RetryMany, tasks: list[Selected], next_cursor: int
    ) -> tuple[list[Selected], int]:
        """Cut a retry's page at its end, and remember the end for the next request."""
        end = self._retry_ends.pop(request._replace(limit=0), self._state.sequence)
        if not 0 < next_cursor < end:
            return [task for task in tasks if task.seq <= end], 0
        if len(self._retry_ends) >= RETRY_ENDS_MAX:
            del self._retry_ends[next(iter(self._retry_ends))]
        self._retry_ends[request._replace(limit=0, cursor=next_cursor)] = end
        return tasks, next_cursor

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

    def _propose(
        self, commands: Mapping[bytes, Command], done: Callable[[Refusals], None], on_error: ReplyCallback
    ) -> None:
        """Propose each task's command, and pass `done` the rejections. Any other error goes to `on_error`."""
        left = len(commands)
        refusals: Refusals = {}
        failure: TqError | None = None

        def changed(task_id: bytes, reply: Reply | TqError) -> None:
            nonlocal left, failure
            left -= 1
            if isinstance(reply, TqError) and reply.outcome is not Outcome.REJECTED:
                failure = reply
            elif isinstance(reply, TqError):
                refusals[task_id] = reply.text
            elif isinstance(reply, Purged) and not reply.purged:
                refusals[task_id] = ""
            if left:
                return
            if failure is None:
                done(refusals)
            else:
                on_error(failure)

        if not commands:
            done(refusals)
        for task_id, command in commands.items():
            self._proposer.add(command, partial(changed, task_id), tasks=self._weight_of(command))

    def _weight_of(self, command: Command) -> int:
        """Return how many tasks the command counts as, towards the bound of its entry."""
        if not isinstance(command, RetryTask):
            return 1
        task = self._state.live_tasks.get(command.task_id)
        if task is None or exhaustion_of(task) is None:
            return 1
        return RESTART_CHILDREN_MAX if command.restart else PARKED_WEIGHT


def _changed(selected: int, reasons: Sequence[str], next_cursor: int) -> Changed:
    """reasons: one for each skipped task, which is empty if the task is missing or in the wrong state."""
    return Changed(selected - len(reasons), len(reasons), next_cursor, next(filter(None, reasons), ""))
