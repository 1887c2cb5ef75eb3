"""Serializes an exception, and restores it without importing its module or calling its constructor.

The saved form is a msgpack map with `type`, `args` and `attributes`, and `cause`, `members`, `details`
or `headers` where they apply. Each argument and attribute is a pair of a form and its contents, so one that
cannot be serialized does not affect the others. A reader ignores unknown keys, but not unknown forms.
"""

import re
import sys
from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import chain
from types import BuiltinFunctionType, FrameType, GetSetDescriptorType, MemberDescriptorType
from typing import Any, NoReturn

import msgpack

from tq.app.control import HANDLED_ATTRIBUTE, Snooze, is_failure
from tq.app.values import old_data
from tq.app.values.classes import ValueTypes, importable_module
from tq.app.values.failure_classes import untyped
from tq.app.values.lazy_imports import import_in_turn
from tq.app.values.serialization import pack_step_value, unpack_result
from tq.errors import BadRequest, PayloadTooLarge, TaskFailed, TqError
from tq.model.limits import STEP_ERROR_CHARS_MAX, STEP_EXCEPTION_BYTES_MAX
from tq.model.masked_urls import mask_urls

DEPTH_MAX = 8
"""Causes and exceptions inside other exceptions are followed this far."""
VALUES_BYTES_MAX = STEP_EXCEPTION_BYTES_MAX * 3 // 4
"""Arguments and attributes beyond this total are treated as unserializable."""
TEXT_CHARS_MAX = 1_000
"""An argument that cannot be serialized is saved as text of at most this length."""
HEADERS_CHARS_MAX = 8 * 1024
"""The names and values of one response's headers. The longest are left out first."""

_VALUE, _EXCEPTION, _RESPONSE = "value", "exception", "response"
_STATUS_FIELDS = ("status_code", "status")
_HEADERS_FIELDS = ("headers", "hdrs")
"""aiohttp and urllib keep the headers on the exception itself."""
_CREDENTIAL = re.compile(
    r"cookie|authorization|authentication-info|api-?key|secret"
    r"|(auth|access|refresh|session|security|[cx]srf)-token"
)
"""Matches the names of the headers that are never saved."""
_SAVED_BASES = (Exception, Snooze, BaseExceptionGroup)
_ARGS = vars(BaseException)["args"]
_SAVED_MODULES = {
    "tq.app.values.encryption": "tq.app.encryption",
    "tq.app.values.object_store": "tq.app.object_store",
    "tq.app.values.offload": "tq.app.offload",
    "tq.app.values.without_pydantic": "tq.app.plain_values",
}
"""tq's own exceptions keep their first module in the saved form, so that every release restores them."""


def pack_exception(error: BaseException, types: ValueTypes) -> tuple[bytes, list[str]]:
    """Return the saved form, and the public attributes that it lacks. Raises if it could not be restored."""
    packer = _Packer(types)
    packed: bytes = msgpack.packb(packer.record(error, DEPTH_MAX), unicode_errors="replace")
    if len(packed) > STEP_EXCEPTION_BYTES_MAX:
        raise PayloadTooLarge(
            f"it takes {len(packed):,} bytes, and the limit is {STEP_EXCEPTION_BYTES_MAX:,}"
        )
    return packed, packer.lost


def masked_record(error: BaseException, types: ValueTypes, values_bytes_max: int) -> dict[str, Any]:
    """Return the saved form with the secrets of URLs masked, as in a task's error."""
    return _MaskingPacker(types, values_bytes_max).record(error, DEPTH_MAX)


def unpack_exception(packed: bytes, types: ValueTypes) -> BaseException:
    """Decode the output of `pack_exception`. Raises BadRequest, as when the class is not loaded."""
    try:
        return restore(msgpack.unpackb(packed), types)
    except BadRequest:
        raise
    except Exception as error:
        if types.is_confidential:
            raise BadRequest(f"cannot restore the exception: {type(error).__name__}") from None
        raise BadRequest(f"cannot restore the exception: {error!r:.200}") from error


def summary(text: str) -> str:
    """Shorten an error to the one printable line that is shown with a step."""
    return "".join(each if each.isprintable() else " " for each in text[:STEP_ERROR_CHARS_MAX])


def safe_text(value: object) -> str:
    """Return a bounded `str` of anything."""
    try:
        return str(value)[:TEXT_CHARS_MAX].encode(errors="replace").decode()
    except Exception:  # noqa: BLE001  `__str__` may raise anything
        return type(value).__name__


class _Packer:
    def __init__(self, types: ValueTypes, values_bytes_max: int = VALUES_BYTES_MAX) -> None:
        self.lost: list[str] = []
        self._types = types
        self._bytes_left = values_bytes_max

    def record(self, error: BaseException, depth: int) -> dict[str, Any]:
        error = untyped(error)  # `restore` makes its class again
        cls = type(error)
        record: dict[str, Any] = {"type": saved_name(cls)}
        if not isinstance(error, Exception):
            record["is_base"] = True
        args = _ARGS.__get__(error)
        if isinstance(error, BaseExceptionGroup):
            members = [self.record(member, max(0, depth - 1)) for member in error.exceptions]
            record["members"], args = members, (error.message,)
        elif _is_validation_error(cls):
            record["details"] = self._details(error)
        else:
            _allocate(cls, args)  # fail now rather than in a later run
        record["args"] = [self._item(arg, depth) or self._value(_argument_text(arg)) or None for arg in args]
        record["attributes"] = attributes = {}
        for name, value in _attributes(error):
            if name in _HEADERS_FIELDS and not isinstance(value, dict) and (saved := self._headers(value)):
                record.setdefault("headers", {})[name] = saved
            elif item := self._item(value, depth) or self._response(value):
                attributes[name] = item
            elif depth == DEPTH_MAX and not name.startswith("_"):
                self.lost.append(name)
            elif depth == DEPTH_MAX and isinstance(getattr(cls, name[1:], None), property):
                self.lost.append(name[1:])  # as with the request of httpx's errors
        if error.__cause__ is not None:
            record["cause"] = self._item(error.__cause__, depth)
        return record

    def _item(self, value: object, depth: int) -> tuple[str, Any] | None:
        if not (isinstance(value, BaseException) and is_failure(value)):
            return self._value(value)
        if depth and self._bytes_left > 0:
            self._bytes_left -= TEXT_CHARS_MAX  # bounds exceptions that refer to each other
            with suppress(TypeError):
                return _EXCEPTION, (self.record(value, depth - 1), safe_text(value))
        return None

    def _value(self, value: object) -> tuple[str, bytes] | None:
        with suppress(TqError):
            packed = pack_step_value(value, self._types, "the value")
            if len(packed) <= max(self._bytes_left, 2 * TEXT_CHARS_MAX):
                self._bytes_left -= len(packed)
                return _VALUE, packed
        return None

    def _response(self, value: object) -> tuple[str, dict[str, Any]] | None:
        """Keep the status and headers of an HTTP response, since handlers branch on them."""
        with suppress(Exception):  # a property may raise anything
            found = {name: getattr(value, name, None) for name in _STATUS_FIELDS}
            if statuses := {name: int(each) for name, each in found.items() if isinstance(each, int)}:
                headers = self._headers(getattr(value, "headers", None))
                return _RESPONSE, {**statuses, "_headers": headers, "_is_true": bool(value)}
        return None

    def _headers(self, headers: Any) -> tuple[dict[str, str], bool] | None:
        """Return the values by lower-case name, and whether they are an `email` Message, as in urllib."""
        is_message = isinstance(headers, getattr(sys.modules.get("email.message"), "Message", ()))
        if not is_message and not isinstance(headers, Mapping):
            return None
        try:
            # Each library has its own way to combine a repeated header.
            found = {name.lower(): headers[name] for name in headers if not _CREDENTIAL.search(name.lower())}
            sizes = {name: len(name + value) for name, value in found.items()}
        except Exception:  # noqa: BLE001  any mapping, whose names and values need not be text
            return None
        chars_left = min(HEADERS_CHARS_MAX, self._bytes_left)
        for name in sorted(sizes, key=sizes.__getitem__):
            chars_left -= sizes[name]
            if chars_left < 0:
                del found[name]
                self.lost.append(f"the header {name}")
        self._bytes_left -= len(msgpack.packb(found, unicode_errors="replace"))
        return found, is_message

    def _details(self, error: Any) -> tuple[str, list[Any]]:
        lines = [
            (line["type"], line["msg"], line["loc"], self._value(line["input"])) for line in error.errors()
        ]
        return error.title, lines


class _MaskingPacker(_Packer):
    def record(self, error: BaseException, depth: int) -> dict[str, Any]:
        record: dict[str, Any] = _masked(super().record(error, depth))
        return record

    def _value(self, value: object) -> tuple[str, bytes] | None:
        if (item := super()._value(value)) is None:
            return None
        data = msgpack.unpackb(item[1], use_list=False, strict_map_key=False)
        return _VALUE, msgpack.packb(_masked(data))


def _masked(data: Any) -> Any:
    if type(data) is dict:
        return {_masked(key): _masked(item) for key, item in data.items()}
    if type(data) in (list, tuple):
        return tuple(map(_masked, data))
    return mask_urls(data) if isinstance(data, str) else data


def _argument_text(value: object) -> str:
    """The text of a request or response, as in aiohttp's arguments, may show its credentials."""
    with suppress(Exception):  # a property may raise anything
        for each in value if type(value) is tuple else (value,):
            if any(_CREDENTIAL.search(name.lower()) for name in getattr(each, "headers", ())):
                return type(value).__name__
    return safe_text(value)


def _fields(cls: type) -> dict[str, Any]:
    """Return the descriptors of what is stored outside `__dict__`: slots, and C fields such as `errno`."""
    return {
        name: field
        for base in reversed(cls.__mro__)
        if base not in (object, BaseException, BaseExceptionGroup)
        for name, field in vars(base).items()
        if isinstance(field, MemberDescriptorType | GetSetDescriptorType) and not name.startswith("__")
    }


def _attributes(error: BaseException) -> Iterator[tuple[str, object]]:
    for name, field in _fields(type(error)).items():
        with suppress(AttributeError):
            value = field.__get__(error)
            # An unset C field reads as None, but setting it to None would change the message.
            if value is not None or "__slots__" in vars(field.__objclass__):
                yield name, value
    yield from [(name, value) for name, value in vars(error).items() if name != HANDLED_ATTRIBUTE]


def restore(record: dict[str, Any], types: ValueTypes) -> BaseException:
    cls = _find_class(record["type"], types)
    if not (issubclass(cls, Exception) or record.get("is_base")):
        cls = old_data.as_exception(cls)
    args = tuple(_restore_item(item, types) for item in record["args"])
    error: BaseException
    if "members" in record:
        args = (*args, [restore(member, types) for member in record["members"]])
        error = BaseExceptionGroup.__new__(cls, *args)  # type: ignore[arg-type, type-var]
    elif "details" in record:
        error = _validation_error(cls, *record["details"], types=types)
    else:
        error = _allocate(cls, args)
    _ARGS.__set__(error, args)
    values = {name: _restore_item(item, types) for name, item in record["attributes"].items()}
    values |= {name: _restore_headers(*saved) for name, saved in record.get("headers", {}).items()}
    if hasattr(cls, "__getattr__"):  # printing a traceback would call it, and it may need a lost attribute
        values.setdefault("__notes__", [])
    _set_attributes(error, values)
    if isinstance(cause := _restore_item(record.get("cause"), types), BaseException):
        vars(BaseException)["__cause__"].__set__(error, cause)
    if isinstance(error, TaskFailed) and error._exception:
        from tq.app.values.failures import typed  # deferred: it imports this module

        return typed(error, types)
    return error


def copy_as[E: BaseException](cls: type[E], error: BaseException) -> E:
    """Return an instance of a subclass with the same arguments and attributes, but none of tq's marks."""
    copy = _allocate(cls, args := _ARGS.__get__(error))
    _ARGS.__set__(copy, args)
    _set_attributes(copy, {name: value for name, value in _attributes(error) if not name.startswith("_tq_")})
    return copy


def _set_attributes(error: BaseException, values: Mapping[str, object]) -> None:
    fields = _fields(type(error))
    for name, value in values.items():
        if name in fields:
            with suppress(AttributeError, TypeError):  # read-only
                fields[name].__set__(error, value)
        else:
            vars(error)[name] = value


def _restore_item(item: tuple[str, Any] | None, types: ValueTypes) -> object:
    if item is None:
        return None
    form, contents = item
    if form == _RESPONSE:
        return SavedResponse(contents)
    if form == _VALUE:
        return unpack_result(contents, types)
    record, text = contents
    try:
        return restore(record, types)
    except BadRequest:  # no `except` clause depends on its class
        return Exception(text)


def _allocate[E: BaseException](cls: type[E], args: tuple[object, ...]) -> E:
    """Create an instance with no Python code of the class. Raises TypeError."""
    base: Any = cls
    while not isinstance(vars(base).get("__new__"), BuiltinFunctionType):
        base = base.__base__
    # An extension type may require its arguments. OSError would choose a subclass by them.
    error: E = base.__new__(cls, *(() if base.__module__ == "builtins" else args))
    return error


# HTTP responses


class SavedResponse:
    """Stands in for the HTTP response of a replayed exception."""

    def __init__(self, saved: dict[str, Any]) -> None:
        self._is_true: bool = saved.pop("_is_true", True)  # with requests, an error response is false
        if headers := saved.pop("_headers", None):
            self.headers = _restore_headers(*headers)
        vars(self).update(saved)

    def __bool__(self) -> bool:
        return self._is_true

    def __getattr__(self, name: str) -> NoReturn:
        raise AttributeError(
            f"the response of a step's replayed exception has no {name!r}, because only its status and"
            " headers are saved; read it inside the step, and return it or raise an exception that holds it"
        )


class SavedHeaders(Mapping[str, str]):
    """Headers whose names are case-insensitive."""

    def __init__(self, values: dict[str, str]) -> None:
        self._values = values

    def __getitem__(self, name: str) -> str:
        return self._values[name.lower()]

    def __iter__(self) -> Iterator[str]:
        return iter(self._values)

    def __len__(self) -> int:
        return len(self._values)

    def __repr__(self) -> str:
        return f"SavedHeaders({self._values!r})"


def _restore_headers(values: dict[str, str], is_message: bool) -> object:
    if not is_message:
        return SavedHeaders(values)
    from email.message import Message  # deferred: only urllib's errors need it

    message = Message()  # unlike a mapping, it gives None for a missing header
    for name, value in values.items():
        message[name] = value
    return message


# pydantic's ValidationError keeps its state in Rust, and has a factory instead of attributes.


def _is_validation_error(cls: type) -> bool:
    return cls is getattr(sys.modules.get("pydantic_core"), "ValidationError", None)


def _validation_error(cls: Any, title: str, lines: list[Any], *, types: ValueTypes) -> BaseException:
    custom = sys.modules["pydantic_core"].PydanticCustomError
    details = [
        {"type": custom(kind, message), "loc": tuple(location), "input": _restore_item(given, types)}
        for kind, message, location, given in lines
    ]
    error: BaseException = cls.from_exception_data(title, details)
    return error


# Finding classes


def saved_name(cls: type[BaseException]) -> str:
    return f"{_SAVED_MODULES.get(cls.__module__, cls.__module__)}:{cls.__qualname__}"


def _imported_name(cls: type[BaseException]) -> str:
    """Return the name that a script's class has in a worker, which imports the script as a module."""
    return f"{importable_module(cls.__module__)}:{cls.__qualname__}"


def _find_class(name: str, types: ValueTypes) -> type[BaseException]:
    for _ in chain([None], import_in_turn(name, types.namespaces())):
        if (cls := _loaded_class(name)) is not None:
            return cls
    raise BadRequest(f"the exception class {name!r:.200} is not loaded; import it in the task's module")


def _loaded_class(name: str) -> type[BaseException] | None:
    module, _, qualname = name.partition(":")
    found: Any = sys.modules.get(module)
    for part in qualname.split("."):
        found = getattr(found, "__dict__", {}).get(part)  # a module's `__getattr__` could import
    if issubclass(type(found), type) and issubclass(found, _SAVED_BASES):
        return found  # type: ignore[no-any-return]
    # A class that was created in a function, or has moved, is no attribute of that module.
    classes = [cls for cls in _exception_classes() if name in (saved_name(cls), _imported_name(cls))]
    return _in_scope(classes) if len(classes) > 1 else next(iter(classes), None)


def _exception_classes() -> Iterator[type[BaseException]]:
    """Yield every class that can be saved once, with older siblings first."""
    pending: list[type[BaseException]] = list(_SAVED_BASES)
    seen = set()
    for cls in pending:
        if id(cls) not in seen and old_data.STAND_IN not in vars(cls):
            seen.add(id(cls))
            pending += type.__subclasses__(cls)
            yield cls


def _in_scope(classes: list[type[BaseException]]) -> type[BaseException]:
    """Choose among several classes of the same name.

    Each run of a function defines its classes anew. Prefer the one that a caller has in a variable.
    """
    by_id = {id(cls): cls for cls in classes}
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        if frame.f_globals is not globals():
            for value in list(frame.f_locals.values()):
                if id(value) in by_id:
                    return by_id[id(value)]
        frame = frame.f_back
    return classes[-1]
