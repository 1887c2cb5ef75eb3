"""Turns the broker's reply to `Handle.read` into a value, a default or an error."""

from typing import Any

from tq.app.values.classes import ValueTypes
from tq.app.values.encryption import Encryption, decrypt
from tq.app.values.typed import unpacker_for
from tq.errors import BadRequest, NoReply
from tq.messages import PublishedValues
from tq.model.task import COMPLETED, STATUS_OF_STATE


class _NoDefault:
    def __repr__(self) -> str:
        return "..."


NO_DEFAULT = _NoDefault()


class Reading:
    """One read of a published value. Raises BadRequest, before any wait, if `hint` is no type."""

    def __init__(self, task_id: str, name: str, default: object, hint: object) -> None:
        self._task_id = task_id
        self._name = name
        self._default = default
        self._unpack = unpacker_for(hint)

    def value_of(self, reply: PublishedValues, encryption: Encryption | None, types: ValueTypes) -> Any:
        if reply.values:
            plain = decrypt(reply.values[0].value, encryption)
            try:
                return self._unpack(plain, types)
            except BadRequest as error:
                raise BadRequest(f"the task has published {self._name!r}, but {error.text}") from error
        if self._default is not NO_DEFAULT:
            return self._default
        status = STATUS_OF_STATE[reply.state]
        if reply.state >= COMPLETED:
            raise NoReply(f"task {self._task_id} ended as {status} without publishing {self._name!r}")
        raise TimeoutError(
            f"task {self._task_id} is {status} and has not published {self._name!r}; pass default=, or a"
            " longer timeout"
        )
