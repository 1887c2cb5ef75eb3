"""Writes and reads the objects of one App, and decides how long a worker keeps trying."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from hashlib import sha256
from typing import TYPE_CHECKING

from tq.app.running import RunningTask
from tq.app.values.object_cache import ObjectCache
from tq.app.values.object_store import ObjectLost, ObjectStore, OffloadFailed
from tq.app.values.store_registry import StoreRegistry
from tq.app.values.transfer_time import Deadline, TransferTime, at_once

if TYPE_CHECKING:
    from tq.client.sync.client import Client

PAUSE_SECONDS, PAUSE_SECONDS_MAX = 0.1, 2.0
KEEP_SECONDS_MAX = 60.0
"""How long a worker keeps a finished value, and its slot, for a store that is unavailable."""
KEEP_UNREPEATABLE_SECONDS = 3600.0
"""How long a worker keeps the value of a task with `max_retries=0`, which must not run again."""
UNWRITTEN_TASKS_MAX = 10_000
_PROBE = b"\xc0"


class Offloader:
    """Writes and reads the offloaded values of one App.

    Its methods block, and raise OffloadFailed.

    unwritten: the ids of the tasks that were parked because a value could not be written, oldest first.
    """

    def __init__(
        self, store: ObjectStore, earlier: Sequence[ObjectStore], client: Callable[[], Client]
    ) -> None:
        self._store = store
        self._earlier = earlier
        self._registry = StoreRegistry(client)
        self._cache = ObjectCache()
        self.unwritten: dict[bytes, None] = {}

    def write(self, objects: Mapping[bytes, bytes], deadline: Deadline) -> None:
        """Write objects, given by their digests. One that exists is written again, to renew its age."""
        limit = TransferTime(deadline)
        if limit.attempt is None:
            self._write(objects, limit)
        else:
            self._write_finished_work(objects, limit, limit.attempt)

    def check_writable(self, attempt: RunningTask) -> None:
        """Check that the store accepts writes, before rerunning a task whose result could not be written.

        Its work would otherwise be lost a second time.
        """
        self._write({sha256(_PROBE).digest(): _PROBE}, TransferTime(attempt))
        self.unwritten.pop(attempt.delivery.task_id, None)

    def read(self, sizes: Mapping[bytes, int], deadline: Deadline) -> dict[bytes, bytes]:
        """Read objects, given by their digests. Raises ObjectLost only if the right store lacks one."""
        limit = TransferTime(deadline)
        found = {digest: data for digest in sizes if (data := self._cache.get(digest)) is not None}
        missing = {digest: size for digest, size in sizes.items() if digest not in found}
        reads = [partial(self._read, digest, size, limit) for digest, size in missing.items()]
        return found | dict(zip(missing, at_once(reads, max(missing.values(), default=0)), strict=True))

    def _write(self, objects: Mapping[bytes, bytes], limit: TransferTime) -> None:
        ids = self._registry.prepare(self._store, self._earlier, limit)
        writes = [partial(self._store.write, digest.hex(), data, limit) for digest, data in objects.items()]
        at_once(writes, max(map(len, objects.values())))
        self._registry.record(self._store, ids, self._earlier)

    def _write_finished_work(
        self, objects: Mapping[bytes, bytes], limit: TransferTime, attempt: RunningTask
    ) -> None:
        may_repeat = attempt.delivery.max_retries > 0
        keep_s = min(attempt.remaining, KEEP_SECONDS_MAX) if may_repeat else KEEP_UNREPEATABLE_SECONDS
        ends_s, pause_s = time.monotonic() + keep_s, PAUSE_SECONDS
        while True:
            try:
                return self._write(objects, limit)
            except OffloadFailed as error:
                is_hopeless = not error._reason or (error._is_refusal and may_repeat)
                if is_hopeless or attempt.cancelled or time.monotonic() + pause_s >= ends_s:
                    if may_repeat:
                        self._note_unwritten(attempt.delivery.task_id)
                        raise
                    raise OffloadFailed(error.text) from None  # without a reason, so the task is not parked
                if pause_s == PAUSE_SECONDS:
                    attempt.logger.warning("offload_retried", f"{error.text}; retrying for {keep_s:.0f} s")
            limit.pause(pause_s)
            pause_s = min(2 * pause_s, PAUSE_SECONDS_MAX)

    def _note_unwritten(self, task_id: bytes) -> None:
        self.unwritten[task_id] = None
        if len(self.unwritten) > UNWRITTEN_TASKS_MAX:
            self.unwritten.pop(next(iter(self.unwritten.copy())), None)

    def _read(self, digest: bytes, size: int, limit: TransferTime) -> bytes:
        stores, failures = (self._store, *self._earlier), list[OffloadFailed]()
        for store in stores:
            try:
                data = store.read(digest.hex(), size, limit)
            except OffloadFailed as error:
                failures.append(error)
                continue
            if limit.attempt is not None and limit.attempt.delivery.saved_steps:
                self._cache.add(digest, data)
            return data
        failure = min(failures, key=lambda each: isinstance(each, ObjectLost))
        raise self._registry.judge(failure, stores, limit) if isinstance(failure, ObjectLost) else failure
