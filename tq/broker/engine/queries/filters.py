"""Applies the list filters that the index cannot: top-level tasks, and tasks that await a signal.

Pages of the index are examined until the list is full or EXAMINED_MAX is reached, so a request costs the same
however many tasks are stored, and may return a short page with a cursor.
"""

from __future__ import annotations

from collections.abc import Callable, Collection

from tq.broker.engine.commit.codec import unpack_ended
from tq.broker.engine.queries.batcher import Reads
from tq.broker.engine.queries.pagination import STATES, IndexPage, PageSearch
from tq.broker.engine.queries.runs import workflow_rows
from tq.broker.machine.records import LiveTask
from tq.broker.machine.state import MachineState
from tq.broker.machine.workflows.inboxes import names_of
from tq.broker.machine.workflows.rows import Durable, owner_key
from tq.broker.machine.workflows.waits import is_suspended
from tq.broker.storage.store import Store
from tq.broker.tables import Table
from tq.errors import BadRequest
from tq.messages import ListTasks
from tq.messages.workflows import SIGNAL, WAITING
from tq.task import BLOCKED, IN_PROGRESS, SCHEDULED

STEP_ROWS = 500
"""Tasks and waits examined per job on the disk thread: a few milliseconds."""
EXAMINED_MAX = 10_000
"""Tasks and waits examined per request."""


class FilteredSearch:
    """A `PageSearch` whose total counts only the matches that it saw."""

    def __init__(
        self, store: Store, reads: Reads, state: MachineState, request: ListTasks, warm: Collection[bytes]
    ) -> None:
        self._warm = warm
        self._store = store
        self._reads = reads
        self._state = state
        self._request = request
        self._workflows = workflow_rows(store)
        self._cursor = request.cursor
        self._matches: list[tuple[int, bytes]] = []
        self._examined = 0

    def run(self, done: Callable[[IndexPage | Exception], None], requester: object = None) -> None:
        request = self._request
        if request.offset or request.fingerprint:
            name = "offset" if request.offset else "fingerprint"
            done(BadRequest(f"{name}: cannot be combined with top_level or awaited_signal; page by cursor"))
            return

        def on_page(page: IndexPage | Exception) -> None:
            if isinstance(page, Exception):
                done(page)
                return
            # Taken now, because a task that finishes during the read is in neither memory nor the store.
            tasks = self._state.live_tasks
            live = {task_id: tasks[task_id] for _, task_id in page.rows if task_id in tasks}
            self._reads.call(lambda: self._examine(page, live), on_examined, requester)

        def on_examined(error: Exception | None) -> None:
            matches, limit = self._matches, request.limit
            if error is not None:
                done(error)
            elif len(matches) > limit:
                done(IndexPage(matches[:limit], matches[limit - 1][0], len(matches), self._is_partial))
            elif not self._cursor or self._examined >= EXAMINED_MAX:
                done(IndexPage(matches, self._cursor, len(matches), self._is_partial))
            else:
                self.run(done, requester)

        step = request._replace(limit=STEP_ROWS, cursor=self._cursor)
        # Running tasks count towards EXAMINED_MAX, so they are read only if one of them can match.
        waiting_states = (SCHEDULED, BLOCKED, IN_PROGRESS) if self._warm else (SCHEDULED, BLOCKED)
        states = waiting_states if request.awaited_signal else STATES
        PageSearch(self._store, self._reads, self._state, step, states).run(on_page, requester)

    @property
    def _is_partial(self) -> bool:
        return bool(self._request.cursor or self._cursor)

    # ------------------------------------------------------------ on the disk thread

    def _examine(self, page: IndexPage, live: dict[bytes, LiveTask]) -> None:
        end = self._examined + STEP_ROWS
        for seq, task_id in page.rows:
            if self._examined >= end:
                return
            self._cursor = seq
            self._examined += 1
            task = live.get(task_id) or self._state.live_tasks.get(task_id)
            if self._ended_matches(task_id) if task is None else self._live_matches(task):
                self._matches.append((seq, task_id))
        self._cursor = page.next_cursor

    def _ended_matches(self, task_id: bytes) -> bool:
        value = None if self._request.awaited_signal else self._store.get(Table.ENDED, task_id)
        return value is not None and not unpack_ended(value).has_parent

    def _live_matches(self, task: LiveTask) -> bool:
        request, extras = self._request, task.extras
        if extras is None:
            return not request.awaited_signal
        if request.top_level and extras.member is not None and extras.member.parent_seq:
            return False
        return not request.awaited_signal or self._awaits(task, request.awaited_signal)

    def _awaits(self, task: LiveTask, name: str) -> bool:
        # The store is behind memory by the entries applied since this job was queued.
        is_stored = self._workflows.read(owner_key(task.seq)) is not None
        owner = self._workflows.owner(task.seq) if is_stored else None
        if not isinstance(owner, Durable) or not (task.task_id in self._warm or is_suspended(task, owner)):
            return False
        self._examined += len(owner.waits)
        steps = (self._workflows.step(task.seq, number) for number in owner.waits)
        return any((step.kind, step.state) == (SIGNAL, WAITING) and name in names_of(step) for step in steps)
