"""Converts the values of steps between Python objects and the bytes that the broker stores."""

from collections.abc import Callable
from functools import partial
from typing import Any

from tq.app.control import ReplayFailed
from tq.app.running import RunningTask
from tq.app.steps.exchanges import EndRun, Exchange
from tq.app.steps.keys import Key
from tq.app.steps.saved.transfers import transfer
from tq.app.values.classes import ValueTypes
from tq.app.values.encryption import decrypt
from tq.app.values.serialization import pack_step_value, unpack_result
from tq.app.values.stored import ValueOwner, from_stored, is_large, size_limit, to_stored
from tq.errors import BadRequest
from tq.messages.workflows import Step
from tq.model.limits import STEP_BYTES_MAX
from tq.model.payloads import OFFLOADED_PREFIX, REFERENCE_PREFIX


class SavedValues:
    """Serializes, encrypts and offloads the values of one run, and reads them back.

    encryption, offload: the App's keys and object store.
    """

    def __init__(
        self, context: RunningTask, connection: ValueOwner, warn: Callable[[str, str], None]
    ) -> None:
        self.encryption = connection.encryption
        self.offload = connection.offload
        self._results = connection._results
        self._offloader = connection._offloader
        self._context = context
        self._warn = warn

    def pack(
        self,
        value: object,
        types: ValueTypes,
        what: str,
        bytes_max: int = STEP_BYTES_MAX,
        *,
        around: Callable[[bytes, int], bytes] | None = None,
    ) -> tuple[bytes, bytes]:
        """Return a value as serialized and as stored. The second is empty if it needs `upload`.

        around: adds to the serialized value, within a size limit.
        """
        plain = pack_step_value(value, types, what, size_limit(self, bytes_max))
        if around is not None:
            plain = around(plain, size_limit(self, bytes_max))
        if self.offload is None and self.encryption is None:
            return plain, plain
        return plain, b"" if is_large(plain, self) else to_stored(plain, self, what, bytes_max=bytes_max)

    def upload(self, key: Key, value: bytes) -> Exchange[bytes]:
        """Offload a large value, and return its reference."""
        return transfer(key, partial(to_stored, value, self, "the value", self._context))

    def download(self, key: Key, value: bytes) -> Exchange[bytes]:
        """Fetch a value's offloaded parts from the object store, and return it as it was serialized."""

        def restore() -> bytes:
            try:
                return from_stored(value, self, self._context)
            except BadRequest as error:
                raise unreadable(key, error) from None

        return transfer(key, restore)

    def decode(
        self, key: Key, value: bytes, types: ValueTypes, unpack: Callable[[bytes, ValueTypes], Any]
    ) -> Any:
        """Decode a saved value. Raises BadRequest."""
        return unpack(decrypt(value, self.encryption), types) if value else None

    def read(
        self,
        key: Key,
        step: Step,
        types: ValueTypes,
        unpack: Callable[[bytes, ValueTypes], Any] = unpack_result,
    ) -> Any:
        """Decode a saved value. If that fails, park the task, since another worker's code may be able to."""
        try:
            return self.decode(key, step.value or b"", types, unpack)
        except BadRequest as error:
            raise unreadable(key, error) from None


def may_be_offloaded(step: Step) -> bool:
    """Whether the step's value needs `download`. On bytes, `find` is twice as fast as `in`."""
    return step.value is not None and (
        step.value.find(OFFLOADED_PREFIX) >= 0 or step.value.startswith(REFERENCE_PREFIX)
    )


def unreadable(key: Key, error: BadRequest) -> EndRun:
    return EndRun(ReplayFailed(f"this worker cannot read the saved {key}: {error.text}"))
