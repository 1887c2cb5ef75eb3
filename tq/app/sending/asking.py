"""Converts the value that `ask` sends, and the answer that it gets."""

from typing import Any

from tq.app.running import RUNNING, RunningTask
from tq.app.sending.plain_sends import note_ask
from tq.app.values.classes import ValueTypes
from tq.app.values.object_store import in_thread
from tq.app.values.serialization import pack_step_value, unpack_result
from tq.app.values.stored import ValueOwner, from_stored, is_large, needs_download, size_limit, to_stored
from tq.app.values.typed import unpacker_for, with_class_of
from tq.errors import BadRequest, NoReply, Rejected
from tq.messages.answers import NO_REPLY, REJECTED, Answer
from tq.model import ids
from tq.model.limits import STEP_BYTES_MAX

_VALUE = "the signal's value"


class SignalValue:
    """A signal's value, serialized. Raises BadRequest or PayloadTooLarge."""

    def __init__(self, connection: ValueOwner, types: ValueTypes, value: object) -> None:
        self._connection = connection
        self._packed = pack_step_value(value, types, _VALUE, size_limit(connection, STEP_BYTES_MAX))

    @property
    def is_large(self) -> bool:
        """Whether `store` blocks on the object store."""
        return is_large(self._packed, self._connection)

    def store(self, attempt: RunningTask | None = None) -> bytes:
        """Return what to send, after encrypting and offloading it."""
        return to_stored(self._packed, self._connection, _VALUE, attempt, bytes_max=STEP_BYTES_MAX)

    async def astore(self) -> bytes:
        return await in_thread(self.store) if self.is_large else self.store()


class Question(SignalValue):
    """The value of an ask, and the type of its answer.

    Any class can be sent, since a task that cannot read the value tells the caller so.
    """

    def __init__(
        self, connection: ValueOwner, types: ValueTypes, value: object, key: str | None, hint: object
    ) -> None:
        self._types, self._unpack = types, unpacker_for(hint)
        super().__init__(connection, with_class_of(value, types), value)
        note_ask(key)

    def read(self, answer: Answer) -> Any:
        """Return the value of a reply. Raises Rejected, NoReply, or BadRequest if it has another type."""
        if answer.state == NO_REPLY:
            raise NoReply(answer.reason)
        value = answer.value and from_stored(answer.value, self._connection)
        if answer.state == REJECTED:
            raise Rejected(str(unpack_result(value)) if value else answer.reason)
        try:
            return self._unpack(value, self._types) if value else None
        except BadRequest as error:
            raise BadRequest(f"the task has handled the message and replied, but {error.text}") from error

    async def aread(self, answer: Answer) -> Any:
        return (
            await in_thread(self.read, answer)
            if needs_download(answer.value, self._connection)
            else self.read(answer)
        )


def check_not_own(task_id: str) -> None:
    if (task := RUNNING.get(None)) is not None and task.delivery.task_id == ids.from_text(task_id):
        raise BadRequest("a task cannot ask itself, because it could not answer while it waits")
