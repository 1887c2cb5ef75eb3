"""Moves large serialized values to an object store, and brings them back.

The broker gets the msgpack `[tag, [SHA-256, size, is_call]]`, wherever an encrypted value could be. The tag
is that of a class which no application has, so an older worker fails and retries. The object is named by
the hash, and holds the bytes that the broker would have stored.
"""

import re
from collections.abc import Sequence
from hashlib import sha256
from typing import NamedTuple

import msgpack

from tq.app.values.object_store import Deadline, ObjectLost, ObjectStore, OffloadFailed, store_fault
from tq.app.values.offloader import Offloader
from tq.app.values.spliced import joined_call, raw_result, split_items
from tq.errors import BadRequest, TaskFailed
from tq.model.limits import OFFLOAD_ABOVE_BYTES_MAX, OFFLOAD_ABOVE_BYTES_MIN, OFFLOADED_TOTAL_BYTES_MAX
from tq.model.payloads import CALL_WITHOUT_INPUT, OFFLOADED_PREFIX

ERROR_PREFIX = "OffloadFailed: "
"""The start of the error of an attempt that could not write or read an offloaded value."""
EARLIER_STORES_MAX = 4

_UNIT_BYTES = {"B": 1, "kB": 1000, "KB": 1000, "KiB": 1024, "MB": 1000**2, "MiB": 1024**2}
_SIZE = re.compile(rf"(\d{{1,9}}(?:\.\d{{1,9}})?) ?({'|'.join(_UNIT_BYTES)})")


class Offload:
    """The object store in which an App keeps large arguments, results, steps, signals and emitted values."""

    __slots__ = ("_earlier", "_store", "above")

    def __init__(self, store: object, *, above: int | str = "512KiB", read_from: object = None) -> None:
        """Validate the store and the size above which values go there.

        store: an `s3://`, `gs://`, `az://` or `file://` URL, or an obstore store.

        tq does not delete objects from the store.

        above: a value whose serialized size exceeds this is offloaded. From 1 KiB to 1,000 KiB, as a number
        of bytes or as text. A value can have up to 256 MiB.
        read_from: a store, or a list of up to four, in which to look for an object that `store` lacks.
        Raises BadRequest, or ImportError without the `offload` extra.
        """
        self.above = _threshold_bytes(above)
        self._store = ObjectStore(store)
        earlier = (
            read_from if isinstance(read_from, list | tuple) else [] if read_from is None else [read_from]
        )
        if len(earlier) > EARLIER_STORES_MAX:
            raise BadRequest(f"read_from has {len(earlier)} stores, and the limit is {EARLIER_STORES_MAX}")
        self._earlier: Sequence[ObjectStore] = tuple(map(ObjectStore, earlier))

    def __repr__(self) -> str:
        return f"<Offload above {self.above:,} bytes>"


class TaskOffloadFailed(TaskFailed, OffloadFailed):
    """The task was dead-lettered because an offloaded value could not be written or read."""


class _Reference(NamedTuple):
    digest: bytes
    size: int
    is_call: bool


class Uploads:
    """Collects the objects of one request, to write each once and several at a time."""

    def __init__(self) -> None:
        self._objects: dict[tuple[Offloader, Deadline], dict[bytes, bytes]] = {}

    def add(self, data: bytes, offloader: Offloader, deadline: Deadline, *, is_call: bool) -> bytes:
        """Return the object's reference, which must not be sent before `write` has returned."""
        digest = sha256(data).digest()
        self._objects.setdefault((offloader, deadline), {})[digest] = data
        reference: bytes = OFFLOADED_PREFIX + msgpack.packb([digest, len(data), is_call])
        return CALL_WITHOUT_INPUT + reference if is_call else reference

    def write(self) -> None:
        """Upload the objects, if there are any, and block meanwhile. Raises OffloadFailed."""
        for (offloader, deadline), objects in self._objects.items():
            offloader.write(objects, deadline)


def download(data: bytes, offloader: Offloader | None, deadline: Deadline) -> bytes:
    """Replace the references in a payload or result by their objects. Raises OffloadFailed."""
    items = split_items(data)
    references = _references(items)
    if not references:
        return data  # a raw payload, such as an archive, that merely contains references
    if offloader is None:
        raise store_fault(
            "",
            "a value is in an object store, but this App has none; pass App(offload=tq.Offload(...)) the"
            " store of the App that wrote it",
        )
    if (total := sum(each.size for each in references.values())) > OFFLOADED_TOTAL_BYTES_MAX:
        raise ObjectLost(
            f"its offloaded values take {total:,} bytes together, and the limit is"
            f" {OFFLOADED_TOTAL_BYTES_MAX:,}; use smaller groups"
        )
    objects = offloader.read({each.digest: each.size for each in references.values()}, deadline)
    for position, (digest, _, is_call) in references.items():
        value = objects[digest]
        if is_call:
            if position != len(items) - 1 or (call := joined_call(b"".join(items[:-1]), value)) is None:
                raise _malformed()
            return call
        items[position] = value if items[position].startswith(OFFLOADED_PREFIX) else msgpack.packb(value)
    return b"".join(items)


def offloaded_bytes(data: bytes) -> int:
    """Return the total size of the offloaded objects that a payload refers to."""
    try:
        return sum(each.size for each in _references(split_items(data)).values())
    except ObjectLost:
        return 0


def is_same_store(first: Offload, second: Offload) -> bool:
    """Whether two Apps use the same object store, so that each can read what the other writes."""
    return first is second or all(
        writer._store.location() in [each.location() for each in (reader._store, *reader._earlier)]
        for writer, reader in ((first, second), (second, first))
    )


def explain_failure(failure: TaskFailed) -> None:
    """Raise a failure again as one that is also an OffloadFailed, if that was its cause."""
    if failure.error.startswith(ERROR_PREFIX):
        raise TaskOffloadFailed(
            failure.text,
            task_id=failure.task_id,
            status=failure.status,
            cause=failure.cause,
            error=failure.error,
        ) from None


def _references(items: list[bytes]) -> dict[int, _Reference]:
    found = {}
    for position, item in enumerate(items):
        if stored := item if item.startswith(OFFLOADED_PREFIX) else raw_result(item, OFFLOADED_PREFIX):
            try:
                reference = _Reference(*msgpack.unpackb(stored[len(OFFLOADED_PREFIX) :]))
            except ValueError, TypeError:
                raise _malformed() from None
            is_typed = tuple(map(type, reference)) == (bytes, int, bool)
            if not is_typed or len(reference.digest) != sha256().digest_size or reference.size <= 0:
                raise _malformed()
            found[position] = reference
    return found


def _malformed() -> ObjectLost:
    return ObjectLost("the reference to an offloaded value is malformed")


def _threshold_bytes(above: object) -> int:
    found = _SIZE.fullmatch(above) if isinstance(above, str) else None
    size = int(float(found[1]) * _UNIT_BYTES[found[2]]) if found else above
    if type(size) is not int or not OFFLOAD_ABOVE_BYTES_MIN <= size <= OFFLOAD_ABOVE_BYTES_MAX:
        raise BadRequest(
            f'above is {above!r:.80}; it must be from "1KiB" to "1000KiB", or that number of bytes'
        )
    return size
