"""The log of a single broker: an entry is committed once it is synced.

With the opt-in `relaxed_ms`, an entry is committed once written and is synced at most that much later. A
process crash then loses nothing, but a power loss can lose that interval of acknowledged entries.
"""

from asyncio import AbstractEventLoop, Future, TimerHandle, get_running_loop
from collections.abc import Callable
from time import monotonic

from tq.broker.metrics.samples import LogSamples
from tq.broker.replication.disk import Disk, run_on_disk
from tq.broker.replication.disk_watch import DiskWatch
from tq.broker.replication.journal.records import Entry, EntryId
from tq.broker.replication.journal.rocks import Journal
from tq.broker.replication.log import OnCommit, OnFatal
from tq.broker.replication.syncer import JournalSyncer
from tq.errors import BrokerUnavailable, OutcomeUnknown, StoreDamaged, Unsupported

TERM = 1
"""The term of every entry, since there are no elections."""
MARKER_SYNC_SECONDS = 1.0
REPLAY_ENTRIES_MAX = 256
REPLAY_BYTES_MAX = 4 * 1024**2
"""The batch size for replay."""


class LocalLog:
    """The `ReplicatedLog` of a single broker. The caller opens and closes the journal."""

    def __init__(
        self,
        journal: Journal,
        disk: Disk,
        on_fatal: OnFatal,
        *,
        relaxed_ms: int | None = None,
        watch: DiskWatch | None = None,
    ) -> None:
        """Create the log of a single broker.

        relaxed_ms: longest time an acknowledged entry may stay unsynced; None = each is synced before.
        """
        self._journal = journal
        self._disk = disk
        self._on_fatal = on_fatal
        self._relaxed_ms = relaxed_ms
        self._loop: AbstractEventLoop | None = None
        self._on_commit: OnCommit | None = None
        self._in_flight: tuple[int, bytes, Future[int]] | None = None
        self._syncer = JournalSyncer(journal, disk, watch or DiskWatch(monotonic))
        self._timers: dict[Callable[[], None], TimerHandle] = {}
        self._refusal: str = "the log is not started"

    @property
    def first_index(self) -> int:
        return self._journal.first_index

    @property
    def last_index(self) -> int:
        return self._journal.last_index

    @property
    def is_leader(self) -> bool:
        """True while the log is running."""
        return not self._refusal

    def measures(self) -> LogSamples:
        under_way = 0 if self._in_flight is None else 1
        return LogSamples(0, self.is_leader, self.last_index - under_way, {}, self._journal.syncs)

    async def start(self, after: int, on_commit: OnCommit) -> None:
        self._loop = get_running_loop()
        self._check_fits(after)
        index = max(after, self._journal.first_index - 1)
        while index < self._journal.last_index:
            for entry in await self._read(index + 1):
                on_commit(entry.index, entry.data)
                index = entry.index
        self._journal.set_relaxed(self._relaxed_ms is not None)
        await run_on_disk(self._disk, self._journal.sync)
        self._on_commit = on_commit
        self._refusal = ""

    def propose(self, data: bytes) -> Future[int]:
        assert self._loop is not None, "start the log before proposing to it"
        assert self._in_flight is None, "one entry may be in flight at a time"
        future: Future[int] = self._loop.create_future()
        if self._refusal:
            future.set_exception(BrokerUnavailable(self._refusal))
            return future
        index = self._journal.append(TERM, data)
        self._in_flight = (index, data, future)
        if self._relaxed_ms is not None:
            self._disk.call(self._journal.write, self._written)
        else:
            self._sync(len(data))
        return future

    def release(self, upto: int) -> None:
        first_index = self._journal.first_index
        self._journal.trim(upto)
        if self._journal.first_index != first_index and self._loop is not None:
            # An idle broker would otherwise never free the space.
            self._later(0, self._journal.sync)
            self._later(MARKER_SYNC_SECONDS, self._journal.flush_sync_marker)

    async def close(self) -> None:
        """Wait for the entry in flight and sync. Calling it twice is allowed."""
        if self._loop is None:
            return
        was_refusing, self._refusal = self._refusal, self._refusal or "the broker is stopping"
        for timer in self._timers.values():
            timer.cancel()
        self._timers.clear()
        if was_refusing:
            return
        await run_on_disk(self._disk, lambda: None)
        if self._relaxed_ms is not None:
            self._journal.set_relaxed(False)
        await run_on_disk(self._disk, self._journal.sync)

    def _check_fits(self, after: int) -> None:
        """Check that the journal continues from the store's applied index, `after`."""
        journal = self._journal
        if journal.term:
            raise Unsupported(
                "the journal belongs to a cluster node, which must not acknowledge unreplicated writes: "
                "set raft.enabled to true, or use another data directory"
            )
        if after < journal.first_index - 1:
            raise StoreDamaged(
                f"the journal begins with entry {journal.first_index} and the store ends with entry {after}: "
                "entries are missing; restore a backup, or let the node be rebuilt from its peers"
            )
        if after <= journal.last_index:
            return
        if not journal.is_relaxed:
            raise StoreDamaged(
                f"the journal ends with entry {journal.last_index} and the store with entry {after}, "
                "so synced entries were lost: restore a backup, or let the node be rebuilt from its peers"
            )
        # A power loss in relaxed mode left the store ahead of the journal. Continue from the store's index.
        journal.reset(EntryId(after, TERM, 0))

    def _sync(self, entry_bytes: int) -> None:
        try:
            is_synced = self._syncer.sync_on_loop(entry_bytes)
        except Exception as error:  # noqa: BLE001 - `_written` reports it, as it does for the disk thread
            self._written(error)
            return
        if is_synced:
            self._written(None)
        else:
            self._syncer.sync_on_thread(entry_bytes, self._written)

    def _written(self, result: object) -> None:
        """Continue on the loop after the write has succeeded or failed."""
        assert self._in_flight is not None
        assert self._on_commit is not None
        index, data, future = self._in_flight
        self._in_flight = None
        if isinstance(result, Exception):
            self._refusal = f"the journal failed: {result}"
            if not future.done():
                future.set_exception(
                    OutcomeUnknown(f"the disk failed while entry {index} was written: {result}")
                )
            self._on_fatal(result)
            return
        self._on_commit(index, data)
        if not future.done():
            future.set_result(index)
        if self._relaxed_ms is not None:
            self._later(self._relaxed_ms / 1000, self._journal.sync)
        self._later(MARKER_SYNC_SECONDS, self._journal.flush_sync_marker)

    def _later(self, seconds: float, job: Callable[[], None]) -> None:
        """Schedule a job on the disk thread, unless it is already scheduled."""
        if job not in self._timers and not self._refusal:
            assert self._loop is not None
            self._timers[job] = self._loop.call_later(seconds, self._due, job)

    def _due(self, job: Callable[[], None]) -> None:
        del self._timers[job]
        self._disk.run(job)

    async def _read(self, start: int) -> list[Entry]:
        return await run_on_disk(
            self._disk,
            lambda: self._journal.read(start, entries_max=REPLAY_ENTRIES_MAX, bytes_max=REPLAY_BYTES_MAX),
        )
