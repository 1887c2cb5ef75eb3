"""Saves the exception that fails a task, and gives its class and attributes to that task's `TaskFailed`.

The saved form is a msgpack map. `classes` has the names of the class and its bases, `text` the message, and
`record` the form of `exceptions`. Any reader of the task gets these, so they hold no secret of a URL.
`secrets` has the entries of the whole record that differ, and the broker gives it only to a calling task.
"""

from contextlib import suppress
from typing import Any

import msgpack

from tq.app.control import RetryLater, Snooze
from tq.app.hints import warn_once
from tq.app.values.classes import ValueTypes
from tq.app.values.encryption import Encryption, decrypt, encrypt
from tq.app.values.exception_names import saved_name
from tq.app.values.exception_writer import TOO_LARGE, ExceptionWriter, Record
from tq.app.values.exceptions import ExceptionReader, public_losses
from tq.app.values.failure_classes import (
    LOST_ATTRIBUTE,
    PLAIN_ATTRIBUTE,
    SHARED_NAMES,
    STAND_IN,
    UNKNOWN_NAMES,
    copy_as,
    defines,
    describe_lost,
    failure_class,
    untyped,
)
from tq.errors import TaskFailed, TqError
from tq.model.limits import EXCEPTION_BYTES_MAX

RECORD_BYTES_MAX = (EXCEPTION_BYTES_MAX * 7 // 8, EXCEPTION_BYTES_MAX * 3 // 8, EXCEPTION_BYTES_MAX // 8, 0)
"""The size limits to try in turn for a saved exception, until it fits together with its secrets."""
_OWN_MEANING = (TimeoutError, TqError, Snooze, RetryLater, StopIteration, StopAsyncIteration, ExceptionGroup)
"""The exception classes that a child's failure never takes on, since they mean something else to its
caller.
"""


def pack_failure(error: BaseException, types: ValueTypes, encryption: Encryption | None) -> bytes:
    """Serialize the exception that has failed a task, for `SettleItem.exception`.

    Empty if there is none to save.
    """
    while isinstance(error, BaseExceptionGroup) and len(error.exceptions) == 1:
        error = error.exceptions[0]
    error = untyped(error)
    for bytes_max in RECORD_BYTES_MAX:
        with suppress(Exception):  # it is too large, or a property has raised; the task's error must stand
            lost: dict[str, str] = {}
            if isinstance(error, TaskFailed):
                packed = error._exception
            elif isinstance(error, Exception) and not isinstance(error, _OWN_MEANING):
                packed, lost = _pack(error, types, bytes_max, is_encrypted=encryption is not None)
            else:
                break
            stored = packed and encrypt(packed, encryption, "the exception")
            if len(stored) <= EXCEPTION_BYTES_MAX:
                if lost:
                    warn_once(
                        f"a caller gets {type(error).__qualname__} without some attributes:"
                        f" {describe_lost(lost):.500}; raise an exception that holds what callers need"
                    )
                return stored
    return b""


def _pack(
    error: Exception, types: ValueTypes, bytes_max: int, *, is_encrypted: bool
) -> tuple[bytes, dict[str, str]]:
    """Return the saved form, and the causes of the public attributes that even a calling task lacks."""
    cls = type(error)
    writer = ExceptionWriter(types, bytes_max)
    public = ExceptionWriter(types, bytes_max, hides_secrets=True)
    whole = record = writer.write(error) if bytes_max else _without_state(TOO_LARGE)
    saved: dict[str, object] = {}
    if writer.has_secrets and not is_encrypted:
        record = public.write(error)
        saved["secrets"] = _difference(whole, record)
    bases = [each for each in cls.__mro__ if issubclass(each, Exception) and STAND_IN not in vars(each)]
    saved["classes"] = list(map(saved_name, bases))
    saved["text"] = public.message_of(error, record)
    saved["record"] = record | {"defines": [name for name in SHARED_NAMES if defines(cls, name)]}
    return msgpack.packb(saved, unicode_errors="replace"), public_losses(cls, whole)


def _without_state(cause: str) -> Record:
    return {"args": [], "attributes": {}, "lost": dict.fromkeys((UNKNOWN_NAMES, "args"), cause)}


def _difference(whole: Record, public: Record) -> Record:
    """Return how the full saved form of an exception differs from the public one, which has no secrets."""
    changed = {key: whole.get(key) for key in (*whole, *public) if whole.get(key) != public.get(key)}
    attributes = {
        name: item for name, item in whole["attributes"].items() if item != public["attributes"].get(name)
    }
    return changed | {"attributes": attributes}


def _whole_record(saved: dict[str, Any]) -> Record:
    record = saved.get("record") or _without_state(TOO_LARGE)
    if secrets := saved.get("secrets"):
        record = record | secrets | {"attributes": record["attributes"] | secrets["attributes"]}
    return {key: value for key, value in record.items() if value is not None}


def typed(failure: TaskFailed, types: ValueTypes, encryption: Encryption | None = None) -> TaskFailed:
    """Return the failure as an instance of the nearest class of its exception that is loaded, if any is."""
    try:
        failure._exception = decrypt(failure._exception, encryption)
        saved = msgpack.unpackb(failure._exception)
        names, whole = list(saved["classes"]), _whole_record(saved)
    except Exception:  # noqa: BLE001  it is empty, or this App lacks its key
        return failure
    reader = ExceptionReader(failure.text.partition(" is ")[0].partition(" failed: ")[0])
    for name in names:
        for record in (whole, _without_state("cannot be read here")):
            with suppress(Exception):  # the class is not loaded, or the record does not fit it
                original = reader.read(record | {"type": name}, types)
                if UNKNOWN_NAMES in record.get("lost", ()):
                    original.args = (saved["text"],)
                return _with_exception(failure, original, record.get("defines", ()))
    return failure


def _with_exception(failure: TaskFailed, original: BaseException, defined: list[str]) -> TaskFailed:
    """Return the failure as an instance of the exception's class.

    defined: the shared names that the exception's class has, which may not be loaded here.
    """
    cls = type(original)
    lost = dict(vars(original).get(LOST_ATTRIBUTE, {}))
    for name in SHARED_NAMES:
        if UNKNOWN_NAMES in lost and not defines(cls, name):
            lost[name] = f"is unknown, because its state {lost[UNKNOWN_NAMES]}"
        elif name in defined and not defines(cls, name):
            lost.setdefault(name, "belongs to a class that is not loaded; import it")
    is_plain = isinstance(original, _OWN_MEANING) or (cls is Exception and not (vars(original) or lost))
    both = None if is_plain else _copy_as_failure(original)
    if both is None:
        failure.__cause__ = original
        return failure
    state = vars(both)
    for name, value in (vars(failure) | {"text": failure.text}).items():
        if name.startswith("_") or not (name in state or name in lost or defines(cls, name)):
            state[name] = value
    state[PLAIN_ATTRIBUTE] = failure
    state[LOST_ATTRIBUTE] = lost
    both.__cause__ = original
    return both


def _copy_as_failure(original: BaseException) -> TaskFailed | None:
    """Copy an exception to a TaskFailed of its class, or of the nearest base that allows a subclass."""
    bases: tuple[Any, ...] = type(original).__mro__
    for base in bases:
        if issubclass(base, Exception) and STAND_IN not in vars(base):
            with suppress(TypeError):
                both: TaskFailed = copy_as(failure_class(base), original)
                return both
    return None
