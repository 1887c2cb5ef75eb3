"""Replaces the reference in a payload or result by what it stands for; see `tq.workflows.results`."""

from __future__ import annotations

from collections.abc import Callable
from io import BytesIO
from typing import TYPE_CHECKING

from tq.app.running import RunningTask
from tq.app.values.object_store import ObjectLost, store_fault
from tq.app.values.transfer_time import Deadline, Progress, TransferTime
from tq.client.sync.results import result_pages
from tq.errors import TaskNotFound, TqError
from tq.workflows.results import REFERENCE_BYTES, Reference, find_reference

if TYPE_CHECKING:
    from tq.client.sync.client import Client

_UNREAD = "a large result cannot be read from the broker"


class ResultReader:
    """Reads large results for one App. In a worker, that is a transfer like one from an object store."""

    def __init__(self, client: Callable[[], Client]) -> None:
        self._client = client

    def restore(self, data: bytes, deadline: Deadline) -> bytes:
        """Replace the reference to a large result by the result, read from the broker. Blocks.

        Raises OffloadFailed, with which a worker parks the task.
        """
        if (found := find_reference(data)) is None:
            return data
        reference, start = found
        whole = BytesIO()  # it grows in place and is returned uncopied, unlike pages that are joined
        whole.write(data[:start])
        limit = TransferTime(deadline)
        future, idle_s = limit.run(lambda progress: self._read(reference, whole, limit.attempt, progress))
        if not future.done():
            raise store_fault("", _UNREAD, f"no page has come for {idle_s:.0f} s")
        future.result()
        whole.write(data[start + REFERENCE_BYTES :])
        return whole.getvalue()

    def _read(
        self, reference: Reference, into: BytesIO, attempt: RunningTask | None, progress: Progress
    ) -> None:
        task = None if attempt is None else attempt.delivery
        lease = (task.task_id, task.token) if task is not None and task.token else None
        try:
            for page in result_pages(self._client(), reference, lease):
                into.write(page)
                progress()
        except TaskNotFound as error:
            raise ObjectLost(f"a large result has been deleted: {error.text}") from None
        except TqError as error:
            raise store_fault("", _UNREAD, error.text) from None
