"""Saves the exception that fails a task, and gives its class and attributes to that task's `TaskFailed`.

The saved form is a msgpack map. `classes` has the names of the class and its bases, `text` the message, and
`record` the form of `exceptions`. Node writes `node` in place of `record`.
"""

from contextlib import suppress
from typing import Any

import msgpack

from tq.app.control import RetryLater, Snooze
from tq.app.values import exceptions
from tq.app.values.classes import ValueTypes
from tq.app.values.encryption import Encryption, decrypt, encrypt
from tq.app.values.failure_classes import PLAIN_ATTRIBUTE, failure_class, untyped
from tq.errors import TaskFailed, TqError
from tq.model.limits import EXCEPTION_BYTES_MAX
from tq.model.masked_urls import mask_urls

VALUES_BYTES_MAX = (EXCEPTION_BYTES_MAX * 3 // 4, EXCEPTION_BYTES_MAX // 4, 0)
"""For the arguments and attributes. The next is tried if the whole is too large."""
_OWN_MEANING = (TimeoutError, TqError, Snooze, RetryLater, StopIteration, StopAsyncIteration, ExceptionGroup)
"""Around a call or a wait, these mean something else."""


def pack_failure(error: BaseException, types: ValueTypes, encryption: Encryption | None) -> bytes:
    """Return the `SettleItem.exception` for what has left a task. It is empty if there is nothing to save."""
    error = untyped(error)
    for values_bytes_max in VALUES_BYTES_MAX:
        with suppress(Exception):  # it is too large, or a property has raised; the task's error must stand
            packed = (
                error._exception if isinstance(error, TaskFailed) else _pack(error, types, values_bytes_max)
            )
            stored = packed and encrypt(packed, encryption, "the exception")
            if len(stored) <= EXCEPTION_BYTES_MAX:
                return stored
    return b""


def _pack(error: BaseException, types: ValueTypes, values_bytes_max: int) -> bytes:
    if not isinstance(error, Exception) or isinstance(error, _OWN_MEANING):
        return b""
    classes = [exceptions.saved_name(each) for each in type(error).__mro__ if issubclass(each, Exception)]
    saved: dict[str, object] = {"classes": classes, "text": mask_urls(exceptions.safe_text(error))}
    if values_bytes_max:
        saved["record"] = exceptions.masked_record(error, types, values_bytes_max)
    packed: bytes = msgpack.packb(saved, unicode_errors="replace")
    return packed


def typed(failure: TaskFailed, types: ValueTypes, encryption: Encryption | None = None) -> TaskFailed:
    """Return the failure as an instance of the nearest class of its exception that is loaded, if any is."""
    try:
        failure._exception = decrypt(failure._exception, encryption)
        saved = msgpack.unpackb(failure._exception)
        bare: dict[str, object] = {"args": [], "attributes": {}}
        names, records = list(saved["classes"]), (saved.get("record", bare), bare)
    except Exception:  # noqa: BLE001  it is empty, or this App lacks its key
        return failure
    for name in names:
        for record in records:  # the second is for values of classes that this program lacks
            with suppress(Exception):  # the class is not loaded, or cannot have subclasses
                original = exceptions.restore(record | {"type": name}, types)
                if record is bare:
                    original.args = (saved["text"],)
                return _with_exception(failure, original)
    return failure


def _with_exception(failure: TaskFailed, original: BaseException) -> TaskFailed:
    cls: Any = type(original)
    if cls is Exception or isinstance(original, _OWN_MEANING):
        failure.__cause__ = original
        return failure
    both: Any = exceptions.copy_as(failure_class(cls), original)
    for name, value in vars(failure).items():
        if name.startswith("_") or not (name in vars(both) or hasattr(cls, name)):
            vars(both)[name] = value
    vars(both)[PLAIN_ATTRIBUTE] = failure
    both.__cause__ = original
    return both  # type: ignore[no-any-return]
