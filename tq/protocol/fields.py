"""Validators for the field types of the wire protocol.

Batches are validated by column, because `set(map(type, column))`, `min` and `max` run in C at a quarter of
the cost of one call per value. Every validator has two methods:

    read(value)          return the validated value, or raise FieldError
    read_column(column)  the same for many; returns the column itself if nothing needs converting

The fast path may accept a column only if `read` would return every value unchanged. Otherwise values are read
one by one, which locates the error.

A validator's `plain_test` is the same shortcut for one value, as source code for `Record` to compile. It is
an expression about `{0}`, and may be true only if `read` would return the value unchanged.
"""

import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Any, Protocol, runtime_checkable

from tq.errors import BadRequest, PayloadTooLarge, TqError
from tq.model.credentials import damage_of
from tq.model.ids import ID_BYTES
from tq.model.limits import INT_MAX, METADATA_ITEMS_MAX
from tq.model.task import METADATA_BYTES_MAX

_NOT_IN_LINES = re.compile("[\x00-\x1f\x7f-\x9f\ud800-\udfff]")
_NOT_IN_TEXTS = re.compile("[\ud800-\udfff]")
_SHOWN_CHARS_MAX = 40
NEVER_PLAIN = "False"
ROW_TYPES = (tuple, list)


class FieldError(Exception):
    """An invalid value. `path` is built from the inside out; `row` is the value's index in its column."""

    def __init__(self, text: str, cls: type[TqError] = BadRequest) -> None:
        super().__init__(text)
        self.text = text
        self.cls = cls
        self.path = ""
        self.row = 0

    def within(self, place: str) -> FieldError:
        """Prepend an enclosing field or index to the path."""
        self.path = place + self.path
        return self

    def error(self) -> TqError:
        """Build the error for the sender, such as `tasks[3].priority: 300 is out of range; 0 to 255`."""
        return self.cls(f"{self.path.lstrip('.')}: {self.text}" if self.path else self.text)


class Field(Protocol):
    """Validates one field of a message."""

    plain_test: str

    def read(self, value: object) -> object: ...

    def read_column(self, column: Sequence[object]) -> Sequence[object]: ...


@runtime_checkable
class Compound(Field, Protocol):
    """A validator of values that contain other values."""

    def parts(self, value: object) -> Iterator[tuple[str, Field, object]]:
        """Yield (path, validator, value) for each element; nothing if the value has the wrong shape."""
        ...


class Int:
    """An integer in an inclusive range. Rejects bool and converts IntEnum to int."""

    def __init__(self, low: int = 0, high: int = INT_MAX) -> None:
        self._low, self._high = low, high
        self.plain_test = f"type({{0}}) is int and {low:d} <= {{0}} <= {high:d}"

    def read(self, value: object) -> int:
        if type(value) is not int:
            if not isinstance(value, int) or isinstance(value, bool):
                raise FieldError(f"{describe_value(value)} is not an integer; {self._low} to {self._high}")
            value = int(value)
        if self._low <= value <= self._high:
            return value
        raise FieldError(f"{value} is out of range; {self._low} to {self._high}")

    def read_column(self, column: Sequence[object]) -> Sequence[object]:
        if set(map(type, column)) == {int}:
            numbers: Sequence[int] = column  # type: ignore[assignment]  # just checked
            if min(numbers) >= self._low and max(numbers) <= self._high:
                return column
        return read_each(self, column)


class Flag:
    """Validates a field that holds true or false."""

    plain_test = "type({0}) is bool"

    def read(self, value: object) -> bool:
        if value is True or value is False:
            return value
        raise FieldError(f"{describe_value(value)} is not true or false")

    def read_column(self, column: Sequence[object]) -> Sequence[object]:
        return column if set(map(type, column)) <= {bool} else read_each(self, column)


class Line:
    """Validates a string that has no control characters or lone surrogates."""

    def __init__(self, chars_max: int, *, chars_min: int = 0) -> None:
        self._chars_min, self._chars_max = chars_min, chars_max
        self.plain_test = (
            f"type({{0}}) is str and {chars_min:d} <= len({{0}}) <= {chars_max:d} and {{0}}.isprintable()"
        )

    def read(self, value: object) -> str:
        if not isinstance(value, str):
            raise FieldError(f"{describe_value(value)} is not a string; {self._range()}")
        if not self._chars_min <= len(value) <= self._chars_max:
            raise FieldError(f"{describe_value(value)} has {len(value)} characters; {self._range()}")
        # isprintable() is ten times faster than the regex, but also rejects spaces other than ' '.
        if not value.isprintable() and (found := _NOT_IN_LINES.search(value)):
            raise FieldError(f"{describe_value(value)} has the character {found[0]!r}; no control characters")
        return value

    def read_column(self, column: Sequence[object]) -> Sequence[object]:
        if set(map(type, column)) == {str} and all(map(self._is_plain, set(column))):
            return column
        return read_each(self, column)

    def _is_plain(self, text: object) -> bool:
        return (
            isinstance(text, str) and self._chars_min <= len(text) <= self._chars_max and text.isprintable()
        )

    def _range(self) -> str:
        return f"{self._chars_min} to {self._chars_max} characters"


class Secret:
    """A `Line` whose errors never quote it."""

    plain_test = NEVER_PLAIN

    def __init__(self, chars_max: int) -> None:
        self._chars_max = chars_max

    def read(self, value: object) -> str:
        if not isinstance(value, str) or len(value) > self._chars_max:
            raise FieldError(f"the key is not a string of 0 to {self._chars_max} characters")
        if damage := damage_of(value):
            raise FieldError(f"the key {damage}")
        return value

    def read_column(self, column: Sequence[object]) -> Sequence[object]:
        return read_each(self, column)


class Text:
    """A multiline string. With `truncate`, an overlong one has its middle replaced by a marker."""

    def __init__(self, chars_max: int, *, truncate: bool = False) -> None:
        self._chars_max, self._truncate = chars_max, truncate
        self.plain_test = f"type({{0}}) is str and len({{0}}) <= {chars_max:d} and {{0}}.isascii()"

    def read(self, value: object) -> str:
        if not isinstance(value, str):
            raise FieldError(f"{describe_value(value)} is not a string; 0 to {self._chars_max} characters")
        if found := _NOT_IN_TEXTS.search(value):
            raise FieldError(
                f"{describe_value(value)} has the character {found[0]!r}, which is not valid in UTF-8"
            )
        if len(value) <= self._chars_max:
            return value
        if not self._truncate:
            raise FieldError(f"{len(value)} characters; 0 to {self._chars_max}")
        # Keep both ends: a traceback starts with the call site and ends with the error.
        note = f"\n[the middle of {len(value)} characters was cut]\n"
        head = (self._chars_max - len(note)) // 2
        tail = self._chars_max - len(note) - head
        return value[:head] + note + value[-tail:]

    def read_column(self, column: Sequence[object]) -> Sequence[object]:
        if set(map(type, column)) == {str}:
            texts: Sequence[str] = column  # type: ignore[assignment]  # just checked
            if max(map(len, texts)) <= self._chars_max and not _NOT_IN_TEXTS.search("".join(texts)):
                return column
        return read_each(self, column)


class Blob:
    """Validates a field of arbitrary bytes. It is the only one that gives PayloadTooLarge."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self.plain_test = f"type({{0}}) is bytes and len({{0}}) <= {bytes_max:d}"

    def read(self, value: object) -> bytes:
        if type(value) is not bytes:
            raise FieldError(f"{describe_value(value)} is not bytes; 0 to {self._bytes_max} bytes")
        if len(value) > self._bytes_max:
            raise FieldError(f"{len(value)} bytes; 0 to {self._bytes_max}", PayloadTooLarge)
        return value

    def read_column(self, column: Sequence[object]) -> Sequence[object]:
        if set(map(type, column)) == {bytes}:
            blobs: Sequence[bytes] = column  # type: ignore[assignment]  # just checked
            if max(map(len, blobs)) <= self._bytes_max:
                return column
        return read_each(self, column)


class Id:
    """Validates an id, which is exactly 16 bytes."""

    plain_test = f"type({{0}}) is bytes and len({{0}}) == {ID_BYTES:d}"

    def read(self, value: object) -> bytes:
        if type(value) is not bytes:
            raise FieldError(f"{describe_value(value)} is not bytes; an id is {ID_BYTES} bytes")
        if len(value) != ID_BYTES:
            raise FieldError(f"{len(value)} bytes; an id is {ID_BYTES} bytes")
        return value

    def read_column(self, column: Sequence[object]) -> Sequence[object]:
        if set(map(type, column)) == {bytes}:
            ids: Sequence[bytes] = column  # type: ignore[assignment]  # just checked
            if set(map(len, ids)) == {ID_BYTES}:
                return column
        return read_each(self, column)


class Metadata:
    """A map of strings to strings, bounded in entries and total bytes."""

    plain_test = "type({0}) is dict and not {0}"

    def read(self, value: object) -> dict[str, str]:
        if not isinstance(value, dict):
            raise FieldError(f"{describe_value(value)} is not a map of strings to strings")
        if len(value) > METADATA_ITEMS_MAX:
            raise FieldError(f"{len(value)} entries; 0 to {METADATA_ITEMS_MAX}")
        try:
            size = len(("".join(value) + "".join(value.values())).encode())
        except TypeError, UnicodeEncodeError:
            raise _wrong_entry(value) from None
        if size > METADATA_BYTES_MAX:
            raise FieldError(f"{size} bytes; keys and values together 0 to {METADATA_BYTES_MAX}")
        return value

    def read_column(self, column: Sequence[object]) -> Sequence[object]:
        return column if not any(column) and set(map(type, column)) == {dict} else read_each(self, column)


def _wrong_entry(entries: dict[object, object]) -> FieldError:
    """Find the first invalid entry of a map that is known to have one."""
    key, half = next(
        (key, half)
        for entry in entries.items()
        for key, half in ((entry[0], entry[0]), entry)
        if not isinstance(half, str) or _NOT_IN_TEXTS.search(half)
    )
    if isinstance(half, str):
        return FieldError(f"{describe_value(half)} is not valid in UTF-8").within(f"[{describe_value(key)}]")
    return FieldError(f"{describe_value(half)} is not a string; a map of strings to strings").within(
        f"[{describe_value(key)}]"
    )


class Nullable:
    """Validates a field that holds None or a value of the inner type."""

    def __init__(self, inner: Field) -> None:
        self._inner = inner
        self.plain_test = f"{{0}} is None or ({inner.plain_test})"

    def read(self, value: object) -> object:
        return None if value is None else self._inner.read(value)

    def read_column(self, column: Sequence[object]) -> Sequence[object]:
        if None not in column:
            return self._inner.read_column(column)
        if column.count(None) == len(column):
            return column
        present = [value for value in column if value is not None]
        with suppress(FieldError):  # its row would not count the missing values
            if self._inner.read_column(present) is present:
                return column
        return read_each(self, column)

    def parts(self, value: object) -> Iterator[tuple[str, Field, object]]:
        # Called only for invalid values, so the value is never None.
        yield "", self._inner, value


class ListOf:
    """A list of values of one type.

    distinct, allow_copies: see `tq.model.bounds.Bounds`.
    rule: a check across two or more items; raises FieldError.
    """

    def __init__(
        self,
        inner: Field,
        items_max: int,
        *,
        items_min: int = 0,
        distinct: bool = False,
        allow_copies: bool = False,
        rule: Callable[[tuple[Any, ...]], None] | None = None,
    ) -> None:
        self._inner, self._items_min, self._items_max = inner, items_min, items_max
        self._distinct, self._allow_copies = distinct, allow_copies
        self._rule = rule
        self.plain_test = NEVER_PLAIN if items_min else "type({0}) is tuple and not {0}"

    def read(self, value: object) -> tuple[object, ...]:
        if not isinstance(value, ROW_TYPES):
            raise FieldError(f"{describe_value(value)} is not a list")
        if not self._items_min <= (count := len(value)) <= self._items_max:
            raise FieldError(f"{count} items; {self._items_min} to {self._items_max}")
        try:
            if count == 1:
                return (self._inner.read(value[0]),)
            if not count:
                return ()
            items = tuple(self._inner.read_column(value))
        except FieldError as invalid:
            raise invalid.within(f"[{invalid.row if count > 1 else 0}]") from None
        if self._distinct:
            _check_distinct(items, allow_copies=self._allow_copies)
        if self._rule is not None:
            self._rule(items)
        return items

    def read_column(self, column: Sequence[object]) -> Sequence[object]:
        if not self._items_min and column.count(()) == len(column):
            return column
        return read_each(self, column)

    def parts(self, value: object) -> Iterator[tuple[str, Field, object]]:
        if isinstance(value, ROW_TYPES) and len(value) <= self._items_max:
            for place, item in enumerate(value):
                yield f"[{place}]", self._inner, item


def _check_distinct(items: tuple[object, ...], *, allow_copies: bool) -> None:
    keys = [item[0] if isinstance(item, tuple) else item for item in items]
    if len(set(keys)) == len(keys):
        return
    first: dict[object, int] = {}
    for place, key in enumerate(keys):
        before = first.setdefault(key, place)
        if before != place and not (allow_copies and items[before] == items[place]):
            other = ", with different fields" if allow_copies else ""
            raise FieldError(f"duplicate of the id at [{before}]{other}").within(f"[{place}]")


def describe_value(value: object) -> str:
    """Describe a value briefly, whatever its size."""
    if isinstance(value, str):
        return repr(value) if len(value) <= _SHOWN_CHARS_MAX else repr(value[:_SHOWN_CHARS_MAX]) + "..."
    if isinstance(value, bytes):
        return f"{len(value)} bytes"
    if isinstance(value, (tuple, list)):
        return f"a list of {len(value)}"
    if isinstance(value, dict):
        return f"a map of {len(value)}"
    if value is None or isinstance(value, bool | int | float):
        return repr(value)
    return f"a value of type {type(value).__name__}"


def read_each(field: Field, column: Sequence[object]) -> list[object]:
    """Validate a column value by value, recording the row of any error."""
    done: list[object] = []
    try:
        for value in column:
            done.append(field.read(value))
    except FieldError as invalid:
        invalid.row = len(done)
        raise
    return done
