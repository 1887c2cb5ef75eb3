"""Converts between a serialized value and what the broker stores: first encryption, then offloading.

Both directions block if the value is in the object store, and reading also if it is a large result.
On an event loop, ask `is_large` or `needs_download` first, and then use a thread.
"""

from typing import Protocol

from tq.app.values.encryption import Encryption, decrypt, encrypt
from tq.app.values.large_results import ResultReader
from tq.app.values.object_store import Deadline
from tq.app.values.offload import Offload, Uploads, download
from tq.app.values.offloader import Offloader
from tq.errors import PayloadTooLarge
from tq.model.limits import OFFLOADED_BYTES_MAX, PAYLOAD_BYTES_MAX
from tq.model.payloads import ENCRYPTED_PREFIX, OFFLOADED_PREFIX, REFERENCE_PREFIX

_ANY_PREFIX = ENCRYPTED_PREFIX.removesuffix(b"Encrypted")
"""The prefix of both offloaded and referenced values, so that one search rules them out."""


class ValueOwner(Protocol):
    """The encryption and offload settings of an App, or of anything else that has them."""

    @property
    def encryption(self) -> Encryption | None: ...

    @property
    def offload(self) -> Offload | None: ...

    @property
    def _offloader(self) -> Offloader | None: ...

    @property
    def _results(self) -> ResultReader | None: ...


def to_stored(
    data: bytes,
    owner: ValueOwner,
    what: str,
    deadline: Deadline = None,
    *,
    bytes_max: int = PAYLOAD_BYTES_MAX,
    is_call: bool = False,
    uploads: Uploads | None = None,
) -> bytes:
    """Return what to send to the broker. Raises OffloadFailed, or PayloadTooLarge naming `what`.

    bytes_max: the limit if it is not offloaded.
    is_call: the data is `[args, kwargs]`.
    uploads: takes the object, which the caller then writes.
    """
    if (offloader := owner._offloader) is None or not is_large(data, owner):
        return encrypt(data, owner.encryption, what, bytes_max=bytes_max, is_call=is_call, can_offload=True)
    if len(data) > OFFLOADED_BYTES_MAX:
        raise PayloadTooLarge(f"{what} takes {len(data):,} bytes, and the limit is {OFFLOADED_BYTES_MAX:,}")
    data = encrypt(data, owner.encryption, what, bytes_max=2 * OFFLOADED_BYTES_MAX, is_call=is_call)
    pending = uploads or Uploads()
    reference = pending.add(data, offloader, deadline, is_call=is_call)
    if uploads is None:
        pending.write()
    return reference


def from_stored(data: bytes, owner: ValueOwner, deadline: Deadline = None) -> bytes:
    """Undo offloading and encryption, to get the serialized value.

    Raises OffloadFailed or DecryptionFailed.
    """
    if data.find(_ANY_PREFIX) < 0 and owner.encryption is None:
        return data
    if (results := owner._results) is not None:
        data = results.restore(data, deadline)
    if OFFLOADED_PREFIX in data:
        data = download(data, owner._offloader, deadline)
    return decrypt(data, owner.encryption)


def is_large(data: bytes, owner: ValueOwner) -> bool:
    """Whether a serialized value would be offloaded, so that `to_stored` blocks."""
    return owner.offload is not None and len(data) > owner.offload.above


def needs_download(data: bytes, owner: ValueOwner) -> bool:
    """Whether a stored value may refer to an object or a large result, so that `from_stored` may block."""
    return data.find(REFERENCE_PREFIX) >= 0 or (owner.offload is not None and OFFLOADED_PREFIX in data)


def size_limit(owner: ValueOwner, bytes_max: int) -> int:
    """Return the largest serialized value, given the broker's limit."""
    return bytes_max if owner.offload is None else OFFLOADED_BYTES_MAX
