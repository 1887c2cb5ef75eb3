"""Runs the continuous backup on whichever node leads, and reports on every node how far behind it is."""

import asyncio
from collections import deque
from collections.abc import Callable
from contextlib import suppress

from tq.broker.backup.archive import Archive, DirectoryMissing
from tq.broker.backup.conflicts import Conflicts
from tq.broker.backup.ownership import Ownership, UrlInUse
from tq.broker.backup.source import BackupSource
from tq.broker.backup.writer import GenerationWriter, StoreChanged
from tq.broker.health import impaired
from tq.broker.metrics.samples import BackupSamples
from tq.clock import Clock
from tq.config import BackupSection
from tq.errors import TqError
from tq.messages import Health
from tq.object_stores.access import in_thread
from tq.telemetry.logs import get_logger

_log = get_logger("broker")

POLL_S = 0.25
QUIET_INTERVALS = 2
"""How many log intervals a URL's writer must be silent before a restored cluster takes it over."""
LATE_INTERVALS, LATE_SLACK_S = 3, 5.0
"""The backup lag above which health reports a problem: this many upload intervals, plus seconds.

The seconds cover the time that followers take to hear of an upload.
"""
BASE_RETRY_S_MAX = 600.0
LOG_REPEAT_MS = 60_000
FINISH_S = 2.0
"""How long a standalone broker's shutdown waits for its last upload."""
MARKS_MAX = 1_000
DIRECTORY_MISSING = (
    "the directory that this cluster has backed up to is missing; mount it, or create it if you have"
    " deleted it"
)
PRUNING_FAILS = (
    "old backups cannot be deleted, so the backup store keeps growing; look for backup_failed in this node's"
    " log, and allow the brokers to delete objects"
)


class Lag:
    """Tracks the age of the oldest applied log entry that the backup lacks."""

    def __init__(self) -> None:
        self._marks: deque[tuple[int, int]] = deque()
        """Samples of (log index, about when it was applied), oldest first."""

    def update(self, applied: int, backed_up: int, now_ms: int) -> None:
        marks = self._marks
        if applied > (marks[-1][0] if marks else backed_up):
            # When it is full, the newest mark grows, which can only overstate the lag.
            marks.append((applied, marks.pop()[1] if len(marks) == MARKS_MAX else now_ms))
        while marks and marks[0][0] <= backed_up:
            marks.popleft()

    def seconds(self, now_ms: int) -> float:
        return (now_ms - self._marks[0][1]) / 1000 if self._marks else 0.0


class ContinuousBackup:
    """Runs the continuous backup while this node leads, and reports its lag.

    Use it only from the event loop. `has_room` says whether the disk can spare space for the journal.
    """

    def __init__(
        self, settings: BackupSection, source: BackupSource, clock: Clock, has_room: Callable[[], bool]
    ) -> None:
        assert settings.url is not None
        self._settings = settings
        self._interval_s = settings.log_interval_s
        self._source = source
        self._clock = clock
        self._has_room = has_room
        self._url = settings.url.rstrip("/")
        self._used_url = ""
        self._archive = Archive(settings.url)
        self._ownership = Ownership(self._archive, QUIET_INTERVALS * self._interval_s)
        self._writer: GenerationWriter | None = None
        self._lag = Lag()
        self._newest_base_ms = self._failures = self._logs_again_ms = 0
        self._refusal = ""
        self._needs_pruning = asyncio.Event()
        self._pruning_fails = False
        source.keep_journal(has_room=True)

    def samples(self) -> BackupSamples:
        """Return the backup's metrics. Only the uploading node knows the base backups."""
        is_known = self._writer is not None or (self._source.is_leader and self._failures > 0)
        return BackupSamples(
            self._newest_base_ms if is_known else None,
            int(self._settings.interval_seconds * 1000),
            self._failures,
            self._lag.seconds(self._clock.monotonic_ms()),
            self._interval_s,
            0 if self._writer is None else len(self._writer.conflicts.others),
        )

    def add_to(self, health: Health) -> Health:
        lag_s, problems = self._lag.seconds(self._clock.monotonic_ms()), []
        if self._refusal or lag_s > LATE_INTERVALS * self._interval_s + LATE_SLACK_S:
            cause = self._refusal or "look for backup_failed in the leader's log"
            problems.append(f"the last {lag_s:,.0f} s of writes are in no backup; {cause}")
        if self._writer is not None and self._writer.conflicts.problem:
            problems.append(self._writer.conflicts.problem)
        if self._pruning_fails:
            problems.append(PRUNING_FAILS)
        return impaired(health, *problems)

    async def run(self) -> None:
        """Upload the log and base backups while this node leads, until cancelled."""
        source, has_generation = self._source, False
        await source.discard_checkpoints()
        self._used_url = await in_thread(source.read_used_url)
        leading: asyncio.Task[None] | None = None
        async with asyncio.TaskGroup() as group:
            while True:
                if source.is_leader and leading is None:
                    leading = group.create_task(self._lead())
                elif leading is not None and not source.is_leader:
                    leading.cancel()
                    leading, self._writer, self._refusal = None, None, ""
                    self._pruning_fails = False
                if source.backed_up_index and not has_generation:
                    has_generation = True
                    await in_thread(source.forget_restore)
                    group.create_task(self._learn_used_url())
                source.keep_journal(has_room=self._has_room())
                self._lag.update(source.applied_index, source.backed_up_index, self._clock.monotonic_ms())
                await asyncio.sleep(POLL_S)

    async def finish(self) -> None:
        """Upload a standalone broker's last entries. Call it once `run` and the backend have stopped."""
        if self._writer is not None and self._source.is_standalone:
            with suppress(TqError, OSError):
                await asyncio.wait_for(self._writer.finish(), FINISH_S)
            if self._source.backed_up_index < self._source.applied_index:
                _log.warning("backup_failed", "the broker stops before its last entries are in the backup")

    async def _lead(self) -> None:
        while True:
            try:
                writer = await self._open_writer()
                async with asyncio.TaskGroup() as group:
                    group.create_task(self._upload_log(writer))
                    group.create_task(self._upload_bases(writer))
                    group.create_task(self._prune(writer))
            except* UrlInUse as refusals:
                self._writer, self._refusal = None, str(refusals.exceptions[0])
                self._report(refusals.exceptions[0])
            except* DirectoryMissing as missing:
                self._writer, self._refusal = None, DIRECTORY_MISSING
                self._report(missing.exceptions[0])
            except* (TqError, OSError) as errors:
                self._report(errors.exceptions[0])
            await asyncio.sleep(self._interval_s)

    async def _open_writer(self) -> GenerationWriter:
        if self._used_url != self._url:
            await in_thread(self._archive.create_directory)
        generation, head = await self._ownership.claim(self._source.claimant())
        await self._save_used_url()
        conflicts = Conflicts(self._archive, generation.number, self._source.log_time_ms)
        await conflicts.refresh(will_write=False)
        listing = await in_thread(generation.listing)
        writer = GenerationWriter(generation, head, self._source, conflicts)
        await writer.resume(listing)
        self._writer = writer
        self._refusal = ""
        self._newest_base_ms = listing.bases[-1].time_ms if listing.bases else 0
        _log.info("backup_started", f"this node uploads generation {generation.number} of the backup")
        return writer

    async def _learn_used_url(self) -> None:
        """Record that the backup's URL is in use.

        A follower hears that the leader has uploaded, but not where to.

        While the nodes are restarted with a changed URL, the leader may still use the previous one. So the
        changed URL counts as used only once its directory exists.
        """
        while self._used_url != self._url:
            with suppress(OSError):
                if not self._used_url or not await in_thread(self._archive.lacks_directory):
                    await self._save_used_url()
            await asyncio.sleep(self._interval_s)

    async def _save_used_url(self) -> None:
        if self._used_url != self._url:
            self._used_url = self._url
            await in_thread(self._source.save_used_url, self._url)

    async def _upload_log(self, writer: GenerationWriter) -> None:
        loop = asyncio.get_running_loop()
        while True:
            due_s = loop.time() + self._interval_s
            try:
                await writer.upload_log()
            except DirectoryMissing, StoreChanged:
                raise
            except (TqError, OSError) as error:
                self._report(error)
            await asyncio.sleep(max(due_s - loop.time(), 0))

    async def _upload_bases(self, writer: GenerationWriter) -> None:
        """Take base backups when they are due.

        Each attempt reads the whole store, so those that get past the listing back off.
        """
        settings, retry_s = self._settings, self._interval_s
        while True:
            age_ms = self._source.log_time_ms() - self._newest_base_ms
            if not writer.needs_base and age_ms < settings.interval_seconds * 1000:
                await asyncio.sleep(POLL_S)
                continue
            try:
                await writer.check_store()
                listing = await in_thread(writer.generation.listing)
                retry_s = self._doubled(retry_s)
                self._newest_base_ms = (await writer.upload_base(listing)).time_ms
                retry_s = self._interval_s
                self._needs_pruning.set()
            except DirectoryMissing, StoreChanged:
                raise
            except (TqError, OSError) as error:
                self._report(error)
                await asyncio.sleep(retry_s)

    async def _prune(self, writer: GenerationWriter) -> None:
        """Delete old objects, in a loop of its own, so that a store that forbids it delays no base backup."""
        retry_s = self._interval_s
        while True:
            await self._needs_pruning.wait()
            self._needs_pruning.clear()
            try:
                await in_thread(writer.generation.prune, self._settings.keep)
            except (TqError, OSError) as error:
                self._pruning_fails = True
                self._needs_pruning.set()
                self._report(error)
                await asyncio.sleep(retry_s)
                retry_s = self._doubled(retry_s)
            else:
                self._pruning_fails = False
                retry_s = self._interval_s

    def _doubled(self, retry_s: float) -> float:
        return min(2 * retry_s, max(BASE_RETRY_S_MAX, self._interval_s))

    def _report(self, error: BaseException) -> None:
        self._failures += 1
        if (now_ms := self._clock.monotonic_ms()) >= self._logs_again_ms:
            self._logs_again_ms = now_ms + LOG_REPEAT_MS
            _log.error("backup_failed", f"the continuous backup failed, and is retried: {error}")
