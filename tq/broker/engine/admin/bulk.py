"""Bulk cancel, replay, retry and delete.

Each request selects up to 1,000 tasks, proposes their commands and counts the results. The cursor follows
submission order, so iteration ends even if tasks change state or are skipped.

A task can be retried only after its dependencies, which have lower seqs, so a retry goes oldest first. It
ends at the newest task that existed when it began, or it would chase tasks that keep failing.

A step with `where` delays its reply while tasks are being sent, so that a loop of steps leaves room for them.
"""

from asyncio import AbstractEventLoop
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
from tq.broker.engine.queries.scan import Found, Query, Scanner
from tq.broker.engine.queries.throttle import PAUSE_SECONDS_MAX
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
    TaskFilter,
)
from tq.messages.filters import filter_of
from tq.messages.workflows import TASK
from tq.model.task import (
    BLOCKED,
    CANCELLED,
    DEAD_LETTER,
    ENDED_STATES,
    IN_PROGRESS,
    LIVE_STATES,
    SCHEDULED,
)

type BulkRequest = CancelMany | ReplayMany | RetryMany | ForgetMany
type Refusals = dict[bytes, str]
"""task id -> why its command changed nothing"""
Change: TypeAlias = Callable[[Found, ReplyCallback], None]
"""Changes the selected tasks, and replies."""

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
        scanner: Scanner,
        loop: AbstractEventLoop,
    ) -> None:
        self._scanner = scanner
        self._loop = loop
        self._store = store
        self._reads = reads
        self._state = state
        self._proposer = proposer
        self._dead_letters = dead_letters
        self._limits = limits
        self._retry_ends: dict[RetryMany, int] = {}
        """A retry's next request, without its limit -> the last seq to retry."""

    def cancel(self, peer: Peer, request: CancelMany, on_reply: ReplyCallback) -> None:
        # A task that was selected as waiting may start before its command applies.
        states = {request.state, request.where.state if request.where else 0}
        force = request.force and states <= {0, IN_PROGRESS}

        def change(found: Found, on_reply: ReplyCallback) -> None:
            def count(refusals: Refusals) -> None:
                done = len(found.rows) - len(refusals)
                self._scanner.throttle.count_changes(-done)  # they are no reason to slow their own scan
                on_reply(Changed(done, len(refusals), found.next_cursor))

            commands = {
                task_id: CancelTask(task_id, force, request.unstarted, request.compensate)
                for _, task_id in found.rows
            }
            self._propose(commands, count, on_reply)

        self._select(peer, request, LIVE_STATES, change, on_reply)

    def replay(self, peer: Peer, request: ReplayMany, on_reply: ReplyCallback) -> None:
        def change(found: Found, on_reply: ReplyCallback) -> None:
            commands = {
                task_id: ReplayTask(task_id)
                for _, task_id in found.rows
                if request.task_ids or self._may_be_replayed(task_id)
            }

            def count(refusals: Refusals) -> None:
                on_reply(_changed(len(commands), list(refusals.values()), found.next_cursor))

            self._scanner.holds.after_suspending(commands, partial(self._propose, commands, count, on_reply))

        self._select(peer, request, (SCHEDULED, BLOCKED), change, on_reply)

    def _may_be_replayed(self, task_id: bytes) -> bool:
        """Ordinary delayed tasks, chains and groups cost no command, and do not count as skipped."""
        task = self._state.live_tasks.get(task_id)
        if task is None or (extras := task.extras) is None or extras.exhaustion is not None:
            return False
        is_composite = extras.member is not None and extras.member.role != TASK
        return extras.parking is not None or (extras.is_owner and not is_composite)

    def retry(self, peer: Peer, request: RetryMany, on_reply: ReplyCallback) -> None:
        def change(tasks: list[Selected], next_cursor: int, on_reply: ReplyCallback) -> None:
            tasks.sort()
            if not request.task_ids:
                if (count := max(1, self._count_fitting(tasks))) < len(tasks):
                    tasks, next_cursor = tasks[:count], tasks[count - 1].seq
                tasks, next_cursor = self._up_to_end(request, tasks, next_cursor)
            self._retry_selected(request, tasks, next_cursor, on_reply)

        if request.parked or (request.where and request.where.parked):
            self._select(peer, request, (BLOCKED,), partial(self._retry_parked, request), on_reply)
        else:
            self._select_ended(peer, request, RETRIABLE_STATES, change, on_reply)

    def _retry_parked(self, request: RetryMany, found: Found, on_reply: ReplyCallback) -> None:
        """These tasks already count as waiting, so they need no room in their queues."""
        tasks = [Selected(seq, task_id, BLOCKED, task_id, BLOCKED) for seq, task_id in found.rows]
        tasks, next_cursor = (
            (tasks, 0) if request.task_ids else self._up_to_end(request, tasks, found.next_cursor)
        )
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
        commands = {
            task_id: RetryTask(
                task_id, request.max_retries, request.restart, is_by_filter=not request.task_ids
            )
            for task_id in task_ids
        }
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
        # A task selected by its state may have been retried and completed since.
        wanted = (
            DEAD_LETTER if _fingerprint(request) else request.state or (request.where or TaskFilter()).state
        )

        def change(tasks: list[Selected], next_cursor: int, on_reply: ReplyCallback) -> None:
            finish = self._updating_groups(request, on_reply)
            commands: dict[bytes, Command] = {}
            for task in tasks:
                is_deletable = task.run_id == task.task_id or (request.root_causes and task.has_failed_run)
                if is_deletable and task.state and wanted in (0, task.state):
                    commands[task.run_id] = DeleteTasks((task.run_id,), task.run_state, not request.task_ids)

            def count(refusals: Refusals) -> None:
                deleted = commands.keys() - refusals.keys()
                kept = [task for task in tasks if task.run_id not in deleted and not task.is_being_deleted]
                finish(
                    _changed(
                        len(tasks),
                        [why_kept(task, self._state.dependency_counts) for task in kept],
                        next_cursor,
                    )
                )

            self._propose(commands, count, finish)

        if request.task_ids and request == ForgetMany(request.task_ids, limit=request.limit):
            self._delete_named(peer, request.task_ids, on_reply)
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
                reasons = (
                    why_kept(task, self._state.dependency_counts)
                    for task in found
                    if not task.is_being_deleted
                )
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
        change: Callable[[list[Selected], int, ReplyCallback], None],
        on_reply: ReplyCallback,
    ) -> None:
        """Like `_select`, with each task's state and run."""

        def describe(found: Found, on_reply: ReplyCallback) -> None:
            task_ids, next_cursor = [task_id for _, task_id in found.rows], found.next_cursor

            def described(tasks: list[Selected] | Exception) -> None:
                if isinstance(tasks, Exception):
                    on_reply(as_error(tasks))
                elif request.task_ids:
                    change(tasks, next_cursor, on_reply)
                else:
                    causes_only = request.root_causes or bool(request.fingerprint)
                    matching = [one for one in tasks if one.state and not (causes_only and one.is_secondary)]
                    change(matching, next_cursor, on_reply)

            self._reads.call(lambda: read_selected(self._store, task_ids), described, peer)

        self._select(peer, request, states, describe, on_reply)

    def _select(
        self,
        peer: Peer,
        request: BulkRequest,
        states: tuple[int, ...],
        change: Change,
        on_reply: ReplyCallback,
    ) -> None:
        """Select this request's tasks and pass them to `change`."""
        try:
            wanted = filter_of(request)
        except BadRequest as error:
            on_reply(error)
            return
        is_retry = isinstance(request, RetryMany)

        def found(result: GroupPage | IndexPage | Exception) -> None:
            if isinstance(result, Exception):
                on_reply(result if isinstance(result, TqError) else TqError(f"reading failed: {result}"))
            else:
                change(Found(*result[:2]), on_reply)

        is_simple = request.where is None and not request.task_ids
        if wanted.state and wanted.state not in states:
            on_reply(BadRequest("status: this operation does not apply to tasks with that status"))
        elif wanted.fingerprint and DEAD_LETTER not in states:
            on_reply(BadRequest("fingerprint: this operation does not apply to dead letters"))
        elif request.task_ids and wanted == TaskFilter(parked=wanted.parked and request.where is None):
            change(Found([(0, task_id) for task_id in request.task_ids], 0), on_reply)
        elif is_simple and wanted.has_only("root_causes"):
            listing = ListTasks(*wanted[:3], request.limit, cursor=request.cursor, oldest_first=is_retry)
            warm = self._scanner.warm
            PageSearch(self._store, self._reads, self._state, listing, states, warm=warm).run(found, peer)
        elif is_simple and wanted.has_only("root_causes", "fingerprint") and wanted.state in (0, DEAD_LETTER):
            self._select_from_group(peer, request, found)
        else:
            query = Query(wanted, states, request.cursor, is_retry, request.task_ids)
            on_found = partial(self._change_scanned, request, change, on_reply)
            self._scanner.select(query, len(request.task_ids) or request.limit, on_found)

    def _change_scanned(
        self, request: BulkRequest, change: Change, on_reply: ReplyCallback, found: Found | TqError
    ) -> None:
        if isinstance(found, TqError):
            on_reply(found)
            return
        began_s = self._loop.time()

        def on_changed(reply: Reply | TqError) -> None:
            if not isinstance(reply, Changed):
                on_reply(reply)
                return
            unmatched = len(request.task_ids) and len(request.task_ids) - len(found.rows)
            reply = reply._replace(skipped=reply.skipped + unmatched, unreadable=found.unreadable)
            pause_s = (self._loop.time() - began_s) * self._scanner.throttle.least_factor
            if reply.next_cursor and pause_s:
                self._loop.call_later(min(pause_s, PAUSE_SECONDS_MAX), on_reply, reply)
            else:
                on_reply(reply)

        change(found._replace(next_cursor=0) if request.task_ids else found, on_changed)

    def _select_from_group(
        self,
        peer: Peer,
        request: BulkRequest,
        found: Callable[[GroupPage | Exception], None],
    ) -> None:
        chosen = GroupDeadLetters(request.task_type, request.queue)
        self._dead_letters.page(
            peer,
            chosen,
            _fingerprint(request),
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
        if not _fingerprint(request):
            return on_reply

        def finish(reply: Reply | TqError) -> None:
            if isinstance(reply, Changed):
                self._dead_letters.on_removed(_fingerprint(request), reply.done)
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


def _fingerprint(request: BulkRequest) -> str:
    return getattr(request, "fingerprint", "") or (request.where or TaskFilter()).fingerprint


def _changed(selected: int, reasons: Sequence[str], next_cursor: int) -> Changed:
    """reasons: one for each skipped task, which is empty if the task is missing or in the wrong state."""
    return Changed(selected - len(reasons), len(reasons), next_cursor, next(filter(None, reasons), ""))
