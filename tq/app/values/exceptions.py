"""Serializes an exception, and restores it without importing its module or calling its constructor.

The saved form is a msgpack map with `type`, `args` and `attributes`, and `cause`, `members`, `details`
or `headers` where they apply. Each argument and attribute is a pair of a form and its contents, so one that
cannot be serialized does not affect the others. `lost` has the cause for each that is not saved. A reader
ignores unknown keys, but not unknown forms.
"""

import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from itertools import zip_longest
from typing import Any

import msgpack

from tq.app.values import old_data
from tq.app.values.bounded import EXCEPTION_TAG, TooLarge
from tq.app.values.classes import ValueTypes
from tq.app.values.exception_names import find_class, types_of
from tq.app.values.exception_writer import EXCEPTION, NESTED, RESPONSE, ExceptionWriter, Item, Record
from tq.app.values.exception_writer import safe_text as safe_text
from tq.app.values.failure_classes import (
    ARGS,
    LOST_ATTRIBUTE,
    allocate,
    defines,
    incomplete_class,
    set_attributes,
)
from tq.app.values.saved_responses import SavedResponse, restore_headers
from tq.app.values.serialization import unpack_result
from tq.errors import BadRequest, PayloadTooLarge, TaskFailed
from tq.model.limits import STEP_ERROR_CHARS_MAX, STEP_EXCEPTION_BYTES_MAX

STEP_RECORD_BYTES_MAX = STEP_EXCEPTION_BYTES_MAX * 7 // 8
"""The size that a step's saved exception should stay within.

The writer's sizes are estimates, and encryption adds some bytes.
"""


def pack_exception(error: BaseException, types: ValueTypes) -> tuple[bytes, list[str]]:
    """Return the saved form, and the public attributes that it lacks. Raises if it could not be restored."""
    writer = ExceptionWriter(types, STEP_RECORD_BYTES_MAX, is_replayed=True)
    with suppress(TooLarge):
        record = writer.write(error)
        packed: bytes = msgpack.packb(record, unicode_errors="replace")
        if len(packed) <= STEP_EXCEPTION_BYTES_MAX:
            headers = [f"the header {name}" for name in dict.fromkeys(writer.lost_headers)]
            return packed, [*public_losses(type(error), record), *headers]
    raise PayloadTooLarge(f"it takes more than the limit of {STEP_EXCEPTION_BYTES_MAX:,} bytes")


def public_losses(cls: type, record: Record) -> dict[str, str]:
    """Return why each public attribute of a saved exception was left out.

    Lost arguments are saved as text.
    """
    return {
        name.removeprefix("_"): cause
        for name, cause in record.get("lost", {}).items()
        # httpx's errors show `_request` through a property.
        if name != "args" and (name[:1] != "_" or isinstance(getattr(cls, name[1:], None), property))
    }


def unpack_exception(packed: bytes, types: ValueTypes, given: object = None) -> BaseException:
    """Decode the output of `pack_exception`. Raises BadRequest, as when the class is not loaded.

    given: the step's function and arguments, which tell classes of the same name apart.
    """
    try:
        return ExceptionReader("the step", is_replay=True, given=given).read(msgpack.unpackb(packed), types)
    except BadRequest:
        raise
    except Exception as error:
        if types.is_confidential:
            raise BadRequest(f"cannot restore the exception: {type(error).__name__}") from None
        raise BadRequest(f"cannot restore the exception: {error!r:.200}") from error


def summary(text: str) -> str:
    """Shorten an error to the one printable line that is shown with a step."""
    return "".join(each if each.isprintable() else " " for each in text[:STEP_ERROR_CHARS_MAX])


class ExceptionReader:
    """Restores one exception, with those that it holds."""

    def __init__(self, source: str, *, is_replay: bool = False, given: object = None) -> None:
        """Prepare to read what the step or task `source` has raised.

        is_replay: a value that cannot be decoded raises BadRequest, because the first run had it.
        given: as for `unpack_exception`.
        """
        self._given = given
        self._source = source
        self._is_replay = is_replay
        self._open: list[BaseException] = []
        """The exceptions whose attributes are being restored, outermost first."""

    def read(self, record: Record, types: ValueTypes) -> BaseException:
        """Return the exception of a saved form. Raises BadRequest if its class is not loaded."""
        cls: Any = find_class(record["type"], types, self._given)
        if not (issubclass(cls, Exception) or record.get("is_base")):
            cls = old_data.as_exception(cls)
        types = types_of(cls, types)
        lost = dict(record.get("lost", {}))
        if issubclass(cls, SyntaxError):  # printing a traceback reads these, and accepts None
            lost = {name: cause for name, cause in lost.items() if name not in ("text", "msg", "filename")}
        args = tuple(self._value("args", item, types, lost) for item in record["args"])
        # A subclass is the last resort, because `type(error)` must be what it was.
        if any(name != "args" and defines(cls, name) for name in lost):
            with suppress(TypeError):
                cls = incomplete_class(cls)
        error = self._new(cls, args, record, types)
        self._open.append(error)
        try:
            values = {
                name: self._value(name, item, types, lost) for name, item in record["attributes"].items()
            }
            cause = self._value("__cause__", record.get("cause"), types, {})
        finally:
            self._open.pop()
        values = {name: value for name, value in values.items() if name not in lost}
        values |= {name: restore_headers(*saved) for name, saved in record.get("headers", {}).items()}
        if defines(
            cls, "__getattr__"
        ):  # printing a traceback would call it, and it may need a lost attribute
            values.setdefault("__notes__", [])
        set_attributes(error, values | ({LOST_ATTRIBUTE: lost} if lost else {}))
        if isinstance(cause, BaseException):
            vars(BaseException)["__cause__"].__set__(error, cause)
        return types.typed(error, types) if isinstance(error, TaskFailed) and error._exception else error

    def _new(self, cls: Any, args: tuple[object, ...], record: Record, types: ValueTypes) -> BaseException:
        error: BaseException
        if "members" in record:
            args = (*args, [self.read(member, types) for member in record["members"]])
            error = BaseExceptionGroup.__new__(cls, *args)  # type: ignore[arg-type]
        elif "details" in record:
            value = partial(self._value, "input", types=types, lost={})
            title, lines = record["details"]
            error = _validation_error(cls, value, title, lines, record.get("contexts", ()))
        else:
            error = allocate(cls, args)
        ARGS.__set__(error, args)
        return error

    def _value(self, name: str, item: Item | None, types: ValueTypes, lost: dict[str, str]) -> object:
        """Decode one argument or attribute of a saved exception.

        If this program cannot, note that in `lost`.
        """
        if item is None:
            return None
        form, contents = item
        if form == RESPONSE:
            return SavedResponse(contents, self._source)
        nested = partial(self._nested, types, name, lost)
        try:
            if form == EXCEPTION:
                return nested(contents)
            return unpack_result(contents, _WithExceptions.of(types, nested) if form == NESTED else types)
        except BadRequest as error:
            if self._is_replay:
                raise
            lost[name] = f"cannot be read here ({error.text})"
            return "<not readable>"

    def _nested(self, types: ValueTypes, name: str, lost: dict[str, str], contents: Any) -> BaseException:
        if isinstance(contents, int):
            return self._open[contents]
        record, text = contents
        try:
            return self.read(record, types)
        except BadRequest as error:  # no `except` clause depends on its class, and a library may load it late
            if not self._is_replay:
                lost[name] = f"cannot be read here ({error.text})"
            return Exception(text)


class _WithExceptions(ValueTypes):
    """The available classes for decoding a value, extended to restore the exceptions inside it."""

    _types: ValueTypes
    _restore: Callable[[Any], BaseException]

    @classmethod
    def of(cls, types: ValueTypes, restore: Callable[[Any], BaseException]) -> ValueTypes:
        both = cls((), {}, is_confidential=types.is_confidential)
        both._types = types
        both._restore = restore
        return both

    def decoder(self, tag: bytes) -> Callable[[Any], Any]:
        return self._restore if tag == EXCEPTION_TAG.data else self._types.decoder(tag)


def _validation_error(
    cls: Any, value: Callable[[Item | None], Any], title: str, lines: list[Any], contexts: Sequence[Item]
) -> BaseException:
    """Make pydantic's ValidationError, which has a factory instead of attributes."""
    details = []
    for (kind, message, location, given), saved_context in zip_longest(lines, contexts):
        line = {"type": kind, "loc": tuple(location), "input": value(given)}
        context = value(saved_context)
        built_in = line | ({"ctx": context} if isinstance(context, dict) else {})
        with suppress(KeyError, TypeError):  # it is not one of pydantic's own, or lacks its context
            if cls.from_exception_data(title, [built_in]).errors()[0]["msg"] == message:
                details.append(built_in)
                continue
        custom = sys.modules["pydantic_core"].PydanticCustomError(kind, message, built_in.get("ctx"))
        details.append(line | {"type": custom})
    error: BaseException = cls.from_exception_data(title, details)
    return error
