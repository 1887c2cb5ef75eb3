"""Writes one backup generation while this node leads: the log at each interval, and base backups."""

import asyncio
from pathlib import Path

from tq.broker.backup.archive import Generation, Manifest, ObjectDamaged
from tq.broker.backup.conflicts import Conflicts
from tq.broker.backup.layout import HEAD, Base, Head, Listing
from tq.broker.backup.source import BackupSource
from tq.errors import BrokerUnavailable
from tq.object_stores.access import in_thread
from tq.telemetry.logs import get_logger

_log = get_logger("broker")


class StoreChanged(BrokerUnavailable):
    """Raised if the backup's head is not the one that this node wrote, so it must claim the generation
    again.
    """


class GenerationWriter:
    """Uploads the log and the base backups of one generation.

    Its methods raise TqError or OSError, and can be repeated. They upload only what is committed.
    """

    def __init__(
        self, generation: Generation, head: Head, source: BackupSource, conflicts: Conflicts
    ) -> None:
        self.generation = generation
        self.conflicts = conflicts
        self._source = source
        self._head = head
        self._uploaded = head.last_index, head.last_crc
        """The index and checksum of the last uploaded entry. The head is updated to it once an interval."""
        self._head_lock = asyncio.Lock()
        self.needs_base = not head.last_index
        """Whether a new base backup is needed, because the log cannot continue from what was uploaded."""
        self._unfinished_base: tuple[Base, Manifest, int] | None = None
        """A base backup whose files are all in the store, with its manifest and the log's checksum."""
        source.backed_up_index = head.last_index

    async def resume(self, listing: Listing) -> None:
        """Go on from the objects that an earlier writer has left, if no entry is missing from them."""
        index = self._head.last_index
        if not index and not listing.bases:
            return
        if not await in_thread(self.generation.can_restore, listing, index):
            self.begin_anew("the backup store has lost objects")
        elif not index and listing.bases[-1].last_index:
            # Only the head has the checksum that shows whether this log continues that backup.
            self.begin_anew("the first base backup was interrupted")
        else:
            self.needs_base = False

    async def finish(self) -> None:
        """Upload the last entries, after the other uploads were cancelled."""
        if self.needs_base and self._unfinished_base is not None:
            await self._finish_base(*self._unfinished_base)
        await self.upload_log()

    async def upload_log(self) -> None:
        """Upload the entries that have been applied by now.

        With none, it makes no request, except to see whether a conflict has been resolved.
        """
        upto = self._source.applied_index
        if self.needs_base or self._head.last_index >= upto:
            if self.conflicts.others:
                await self.conflicts.refresh(will_write=False)
            return
        await self.check_store()
        while (after := self._uploaded[0]) < upto:
            found = await self._source.read_segment(after, upto)
            if found is None:
                self.begin_anew("the journal no longer has the entries that the backup store lacks")
                return
            segment, data, crc = found
            await in_thread(self.generation.write, segment.name, data)
            self._uploaded = segment.last_index, crc
        # Only once, because GCS and R2 allow one write a second to a name.
        await self._advance_head()

    def begin_anew(self, cause: str) -> None:
        self.needs_base = True
        _log.warning(
            "backup_gap", f"{cause}; a new base backup follows, and the time until then cannot be restored"
        )

    async def check_store(self) -> None:
        """Check before a write that the store has not changed.

        Raises StoreChanged, as when the store was emptied.
        """
        await self.conflicts.refresh(will_write=True)
        async with self._head_lock:
            if await in_thread(self.generation.find_head) != self._head:
                raise StoreChanged(f"the object {self.generation.path(HEAD)} has changed or is missing")

    async def upload_base(self, listing: Listing) -> Base:
        """Take a base backup. It counts once its manifest is written."""
        stored = await in_thread(self._reusable_files, listing)
        async with self._source.checkpoint() as (directory, manifest):
            base = Base(manifest["index"], manifest["time_ms"])
            crc = await self._source.crc_at(base.last_index)
            uploaded = await self._upload_files(base, directory, manifest, stored)
        await self._source.confirm_leadership()
        self._unfinished_base = base, manifest, crc or 0
        await self._finish_base(*self._unfinished_base)
        name = self.generation.path(base.name)
        _log.info("backed_up", f"wrote {name}", index=base.last_index, bytes=uploaded)
        return base

    async def _finish_base(self, base: Base, manifest: Manifest, crc: int) -> None:
        await self.check_store()
        await in_thread(self.generation.write_manifest, base, manifest)
        if self.needs_base:
            self._uploaded = base.last_index, crc
            await self._advance_head()
            self.needs_base = False
        self._unfinished_base = None

    async def _upload_files(
        self, base: Base, directory: Path, manifest: Manifest, stored: dict[str, str]
    ) -> int:
        """Add each file's object to the manifest, and return the bytes that had to be uploaded."""
        uploaded = 0
        for file in manifest["files"]:
            path = directory / file["name"]
            file["object"] = stored.get(file["sha256"]) or base.file_name(path.name)
            if file["sha256"] not in stored:
                await in_thread(self.generation.write, file["object"], path)
                uploaded += file["bytes"]
        return uploaded

    def _reusable_files(self, listing: Listing) -> dict[str, str]:
        """Return the objects of the newest base backup by hash. A deposed leader may delete any other."""
        try:
            files = self.generation.manifest(listing.bases[-1])["files"] if listing.bases else []
        except ObjectDamaged:
            return {}
        whole = (each for each in files if listing.sizes.get(each["object"]) == each["bytes"])
        return {each["sha256"]: each["object"] for each in whole}

    async def _advance_head(self) -> None:
        """Write the generation's head.

        Shielded: the write outlives a cancel, and `check_store` must then expect the new head.
        """
        head = Head(self._source.members(), *self._uploaded)
        if head != self._head:
            await asyncio.shield(self._write_head(head))

    async def _write_head(self, head: Head) -> None:
        async with self._head_lock:
            await in_thread(self.generation.write_head, head)
            self._head, self._source.backed_up_index = head, head.last_index
