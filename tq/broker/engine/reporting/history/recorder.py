"""Counts applied entries into the history on every node, and saves it through the log on the leader."""

from collections import Counter
from collections.abc import Callable, Container
from itertools import islice

from tq.broker.engine.commit.proposer import Proposer
from tq.broker.engine.component import Component
from tq.broker.engine.reporting.counters import TaskCounters
from tq.broker.engine.reporting.failures import INTENTIONAL
from tq.broker.engine.reporting.history.activity import Activity, Outcomes
from tq.broker.engine.reporting.history.deploys import DeployLog
from tq.broker.engine.reporting.history.rings import HOUR, Ring, Rows
from tq.broker.engine.reporting.history.unsaved import Unsaved
from tq.broker.machine.commands import SaveHistory
from tq.broker.machine.effects import ApplyResult
from tq.broker.machine.records import LiveTask
from tq.broker.machine.sessions import ProcessKey, Session
from tq.broker.machine.state import MachineState
from tq.errors import TqError
from tq.messages import Reply

SAVE_SECONDS = 10.0
SAVE_ROWS_MAX = 8
"""The most history rows in one command. There are more only after saving was impossible for a while."""
_DEPLOYS_ROW, _SINCE_ROW = "deploys", "since"


class HistoryRecorder(Component):
    """Counts applied entries into the history, which the leader saves.

    since_ms: when the history begins.
    """

    def __init__(
        self,
        state: MachineState,
        counters: TaskCounters,
        proposer: Proposer,
        *,
        now_ms: Callable[[], int],
        is_disk_low: Callable[[], bool],
        on_notable: Callable[[ApplyResult, list[LiveTask]], None],
    ) -> None:
        """Create the recorder.

        now_ms: returns the time that a new log entry would get.
        on_notable: receives entries that have failed or slow tasks.
        """
        self._state = state
        self._counters = counters
        self._proposer = proposer
        self._now_ms = now_ms
        self._is_disk_low = is_disk_low
        self._on_notable = on_notable
        self._is_leader = self._is_counting = False
        self._is_replaying = True
        self._rows = Rows(state.history)
        self._own_save_index = self._saves_in_flight = self._minute_end_ms = self._started_ms = 0
        self.deploys = DeployLog()
        self._running: dict[str, Counter[ProcessKey]] = {}
        """The number of open sessions, by release and worker process."""
        self._sessions: dict[bytes, tuple[str, ProcessKey, Outcomes]] = {}
        """The release and process of each open session, and its outcomes since this node started."""

    def resume(self, unsaved: Unsaved) -> None:
        """Restore the counts that were unsaved at the last stop, if the store ends there.

        Call this before the log is replayed, so that the replay is counted too.
        """
        if unsaved.applied_index == self._state.index:
            self._rows.unsaved = unsaved.rows
            self._start_counting()

    def finish_replay(self) -> None:
        """Start counting and reporting. It also resets the `TaskCounters`."""
        if self._is_counting:
            self._end_activity()
        self._start_counting()
        self._is_replaying = False

    def _start_counting(self) -> None:
        self._counters.finish_replay()
        self._is_counting, self._started_ms = True, self._now_ms()
        self._begin_activity(self._state.clock_ms, tuple(self._state.tiers))
        for session in self._state.sessions.values():
            self._track(session)
        self._load_deploys()

    # ------------------------------------------------------------ reading

    @property
    def since_ms(self) -> int:
        row = self._rows.get(_SINCE_ROW)
        return self._started_ms if row is None else int(row)

    def read(self, ring: Ring, start_ms: int, task_types: Container[str] | None = None) -> Activity | None:
        """Return the activity of one interval, like `Rows.read`, but including the latest entries."""
        step, latest = self._rows.read(ring, start_ms, task_types), self._counters.activity()
        if ring.step_start_ms(latest.start_ms) == start_ms and not latest.is_empty:
            step = step or Activity(start_ms, latest.first_depths)
            step.merge(latest)
        return step

    def read_row(self, name: str) -> bytes | None:
        return self._rows.get(name)

    def outcomes_of(self, session_id: bytes) -> Outcomes:
        return self._sessions[session_id][2] if session_id in self._sessions else Outcomes()

    def count_workers(self, release: str) -> int:
        return len(self._running.get(release, ()))

    # ------------------------------------------------------------ counting

    def on_applied(self, outcome: ApplyResult) -> None:
        if not self._is_counting:
            return
        state = self._state
        if state.last_history_save[0] == state.index:
            self._on_saved(state.last_history_save[1])
        if state.clock_ms >= self._minute_end_ms:
            self._end_activity()
        notable = self._counters.record(outcome)
        for session, completed in outcome.completions:
            self._count(session, completed, 0)
        if outcome.attempts:
            for session, (_, attempt) in zip(outcome.attempt_sessions, outcome.attempts, strict=True):
                self._count(session, 0, attempt.cause not in INTENTIONAL)
        if outcome.opened_or_closed:
            self._on_sessions_changed(outcome.opened_or_closed)
        if (notable or outcome.attempts) and not self._is_replaying:
            self._on_notable(outcome, notable)

    def _count(self, session: Session, completed: int, failed: int) -> None:
        if not completed and not failed:
            return
        if (tracked := self._sessions.get(session.session_id)) is not None:
            tracked[2].add(completed, failed)
        release = session.release if session.release in self.deploys.releases else ""
        self._activity.of_release(release).add(completed, failed)

    def _on_sessions_changed(self, sessions: list[Session]) -> None:
        for session in sessions:
            before = list(self._running)
            self._track(session)
            if list(self._running) != before:
                self._update_deploys()

    def _track(self, session: Session) -> None:
        """Follow a session that has opened, registered again or closed."""
        release, process, outcomes = self._sessions.pop(session.session_id, ("", b"", Outcomes()))
        if session.session_id in self._state.sessions:
            self._sessions[session.session_id] = (session.release, session.process, outcomes)
            if session.release:
                self._running.setdefault(session.release, Counter())[session.process] += 1
        if release:
            processes = self._running[release]
            processes[process] -= 1
            if not processes[process]:
                del processes[process]
            if not processes:
                del self._running[release]

    def _load_deploys(self) -> None:
        self.deploys = DeployLog(self._rows.get(_DEPLOYS_ROW))
        self._update_deploys()

    def _update_deploys(self) -> None:
        self.deploys.update(self._running, self._state.clock_ms)
        if self.deploys.releases and (row := self.deploys.pack()) != self._rows.get(_DEPLOYS_ROW):
            self._rows.unsaved[_DEPLOYS_ROW] = row

    def _begin_activity(self, at_ms: int, depths: tuple[int, ...]) -> None:
        self._activity = Activity(HOUR.step_start_ms(at_ms), depths)
        self._minute_end_ms = self._activity.start_ms + HOUR.step_ms
        self._counters.count_into(self._activity)

    def _end_activity(self) -> None:
        """Move the latest counts into the rows."""
        latest = self._counters.activity()
        if not latest.is_empty:
            self._rows.add(latest)
            if self._rows.get(_SINCE_ROW) is None:
                self._rows.unsaved[_SINCE_ROW] = b"%d" % min(self._started_ms, self._minute_end_ms - 1)
        self._begin_activity(self._state.clock_ms, latest.last_depths)

    # ------------------------------------------------------------ saving

    def on_elected(self) -> None:
        """Save at once, because a leader that hands over leaves its latest counts to the next."""
        self._is_leader = True
        self.save()

    def on_step_down(self) -> None:
        self._is_leader = False

    def save(self) -> None:
        """Propose to store the history, if anything has happened. Call every SAVE_SECONDS."""
        if not self._saves_in_flight:
            self.save_now()

    def save_now(self) -> None:
        """Like `save`, but also behind a save that is in flight."""
        if self._is_leader and (unsaved := self.collect_unsaved()) and unsaved.rows:
            rows = tuple(islice(unsaved.rows.items(), SAVE_ROWS_MAX))
            self._saves_in_flight += 1
            self._proposer.add(SaveHistory(rows), self._on_reply)

    def save_row(self, name: str, row: bytes) -> None:
        """Save a row other than the activity counts, so that the next leader has it."""
        self._rows.unsaved[name] = row
        self.save_now()

    def collect_unsaved(self) -> Unsaved | None:
        """Return the rows that the log lacks, or None if they may not be stored now."""
        if not self._is_counting:
            return None
        self._end_activity()
        return None if self._is_disk_low() else Unsaved(self._state.index, self._rows.unsaved.copy())

    def _on_reply(self, reply: Reply | TqError) -> None:
        """Handle the reply to a save. After an error the rows stay unsaved, and the next save has them."""
        self._saves_in_flight -= 1
        if not isinstance(reply, TqError):
            self._own_save_index = self._state.index

    def _on_saved(self, command: SaveHistory) -> None:
        """Handle an applied save.

        A save holds all that its leader had counted, so the other nodes drop their own counts.
        """
        unsaved = self._rows.unsaved
        if self._own_save_index == self._state.index:
            self._rows.unsaved = {
                name: row for name, row in unsaved.items() if row != self._rows.saved.get(name)
            }
            if len(command.rows) == SAVE_ROWS_MAX:
                self.save()
            return
        if len(command.rows) < SAVE_ROWS_MAX:
            unsaved.clear()
        for name, _ in command.rows:
            unsaved.pop(name, None)
        self._begin_activity(self._state.clock_ms, self._counters.activity().last_depths)
        self._load_deploys()
