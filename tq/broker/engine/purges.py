"""Forgetting tasks: by hand (Purge) and by age (retention). Found in the store, forgotten by a command.

The machine cannot look for tasks by age, it has no ended ones in memory. So the leader looks, step by step
(`old_tasks`), and proposes the ids; the machine passes over those that are no longer what they were: a task that was
waiting, or a dead letter, may have completed since.
"""

from __future__ import annotations

from collections.abc import Callable

from tq.broker.backend import Answer
from tq.broker.engine.lists import STATES
from tq.broker.engine.old_tasks import AgeSearch, OldTaskScanner
from tq.broker.engine.proposer import Proposer, ignore_reply
from tq.broker.engine.reads import ReadBatcher
from tq.broker.machine.commands import CancelTask, DeleteTasks
from tq.broker.machine.state import INDEX_CLASS, MachineState
from tq.broker.storage.store import Store
from tq.errors import BadRequest, TqError
from tq.task import CANCELLED, COMPLETED, DEAD_LETTER, EXPIRED, IN_PROGRESS
from tq.verbs import Purge, Purged, Reply

RETENTION_CHUNK = 1_000
DELETE_CHUNK_TASKS = 500
"""Forgotten by one command: some 10 ms of the loop with their cancels. What arrives meanwhile has its turn before the next."""
PAUSE_SECONDS = 0.01
"""Between two steps of a look by age, which nobody waits for: commits have the disk thread for most of the time."""

CallLater = Callable[[float, Callable[[], None]], object]
"""(seconds, what to do then)"""


class Purger:
    def __init__(
        self,
        store: Store,
        reads: ReadBatcher,
        state: MachineState,
        proposer: Proposer,
        *,
        now_ms: Callable[[], int],
        later: CallLater,
        retention_ms: int,
        dead_letter_retention_ms: int,
    ) -> None:
        """retention_ms: how long ended tasks are kept; 0 = for ever. Dead letters have their own."""
        self._old_tasks = OldTaskScanner(store, state)
        self._reads = reads
        self._state = state
        self._proposer = proposer
        self._now_ms = now_ms
        self._later = later
        self._retention_ms = {
            COMPLETED: retention_ms,
            CANCELLED: retention_ms,
            EXPIRED: retention_ms,
            DEAD_LETTER: dead_letter_retention_ms,
        }
        self._is_retiring = False

    def purge(self, request: Purge, answer: Answer) -> None:
        if request.state not in STATES or request.state == IN_PROGRESS:
            answer(BadRequest("status: name one whose tasks are not running; cancel running tasks first"))
            return
        self._go_on(self._search(request), answer, rest_s=0)

    def enforce_retention(self) -> None:
        """Forget what is past its retention, a chunk of each state. To be called every minute or so."""
        if self._is_retiring:
            return
        self._is_retiring = True
        self._retire_next([state for state, ms in self._retention_ms.items() if ms])

    def _retire_next(self, states: list[int]) -> None:
        if not states:
            self._is_retiring = False
            return
        request = Purge(states[0], self._retention_ms[states[0]], limit=RETENTION_CHUNK)

        def purged(reply: Reply | TqError) -> None:
            more = isinstance(reply, Purged) and reply.more
            self._retire_next(states if more else states[1:])

        self._go_on(self._search(request), purged, rest_s=PAUSE_SECONDS)

    def _search(self, request: Purge) -> AgeSearch:
        state = request.state
        buckets = [
            (INDEX_CLASS[state], kind.number)
            for kind in self._state.kinds.values()
            if kind.counts[state]
            and (not request.queue or kind.queue == request.queue)
            and (not request.task_type or kind.task_type == request.task_type)
        ]
        before_ms = self._now_ms() - request.older_than_ms
        return AgeSearch(state, buckets, before_ms=before_ms, limit=request.limit)

    def _go_on(self, search: AgeSearch, answer: Answer, *, rest_s: float) -> None:
        """Search on, step by step, and forget what was found. rest_s: between two steps."""
        if search.is_done:
            self._forget(search.state, search.found[: search.limit], search.has_more, answer)
            return

        def stepped(result: None | Exception) -> None:
            if isinstance(result, Exception):
                answer(_as_error(result))
            elif search.is_done or not rest_s:
                self._go_on(search, answer, rest_s=rest_s)
            else:
                self._later(rest_s, lambda: self._go_on(search, answer, rest_s=rest_s))

        search.now_ms, search.imported_seq = self._state.clock_ms, self._state.imported_seq
        self._reads.call(lambda: self._old_tasks.step(search), stepped)

    def _forget(self, state: int, task_ids: list[bytes], more: bool, answer: Answer) -> None:
        """Forget these, a portion after the other; cancelled first when they wait."""
        is_waiting = state < COMPLETED
        if is_waiting:
            task_ids = self._newest_first(task_ids)

        def go_on(start: int, purged: int) -> None:
            portion = tuple(task_ids[start : start + DELETE_CHUNK_TASKS])
            if not portion:
                answer(Purged(purged, more))
                return

            def forgotten(reply: Reply | TqError) -> None:
                if isinstance(reply, Purged):
                    go_on(start + DELETE_CHUNK_TASKS, purged + reply.purged)
                else:
                    # What was done is said; whoever goes on with the rest is told why it fails.
                    answer(Purged(purged, True) if purged else reply)

            if is_waiting:
                for task_id in portion:
                    self._proposer.add(CancelTask(task_id, False), ignore_reply)
            command = DeleteTasks(portion, CANCELLED if is_waiting else state)
            self._proposer.add(command, forgotten, tasks=len(portion))

        go_on(0, 0)

    def _newest_first(self, task_ids: list[bytes]) -> list[bytes]:
        """Those that live still. A task is newer than those it depends on, and would be a dead letter once they are cancelled."""
        heads = [head for task_id in task_ids if (head := self._state.live_tasks.get(task_id)) is not None]
        heads.sort(key=lambda head: head.seq, reverse=True)
        return [head.task_id for head in heads]


def _as_error(error: Exception) -> TqError:
    return error if isinstance(error, TqError) else TqError(f"reading the store failed: {error}")
