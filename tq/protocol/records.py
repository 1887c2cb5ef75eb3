"""Validators for rows of named fields."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any

from tq.protocol.fields import Field, FieldError, describe_value, read_each

_BATCH_ROWS_MIN = 8
"""Approximate batch size from which validating by column is faster."""


class Record:
    """Validates a row and converts it to `cls`, a NamedTuple or plain tuple.

    Missing trailing fields take their defaults and extra ones are ignored, so either side may be newer.
    """

    def __init__(self, cls: type[tuple[Any, ...]], /, **fields: Field) -> None:
        self.cls = cls
        self.names = tuple(fields)
        self.fields = tuple(fields.values())
        defaults: dict[str, object] = getattr(cls, "_field_defaults", {})
        self._reads = tuple(field.read for field in fields.values())
        self.width = len(fields)
        self.width_min = self.width - len(defaults)
        self.defaults = tuple(defaults.values())
        self.tails = tuple(self.defaults[max(0, n - self.width_min) :] for n in range(self.width + 1))
        """tails[n] holds the defaults that complete a row of n fields."""

    def read(self, row: object) -> tuple[Any, ...]:
        if not isinstance(row, (tuple, list)) or len(row) < self.width_min:
            raise self._no_row(row)
        done: list[object] = []
        try:
            for read, value in zip(self._reads, row):  # noqa: B905  lengths differ; strict= costs 5 %
                done.append(read(value))
        except FieldError as invalid:
            raise invalid.within(f".{self.names[len(done)]}") from None
        done += self.tails[len(done)]
        return tuple.__new__(self.cls, done)

    def read_column(self, column: Sequence[object]) -> Sequence[tuple[Any, ...]]:
        if len(column) < _BATCH_ROWS_MIN or not set(map(type, column)) <= {tuple, self.cls}:
            return read_each(self, column)  # type: ignore[return-value]  # what read() gives
        rows: Sequence[tuple[object, ...]] = column  # type: ignore[assignment]  # just checked
        widths = set(map(len, rows))
        if min(widths) < self.width_min:
            return read_each(self, column)  # type: ignore[return-value]  # raises
        width = min(max(widths), self.width)
        if len(widths) > 1 or width not in widths:
            rows = [(row + self.tails[min(len(row), self.width)])[:width] for row in rows]
        columns = list(zip(*rows, strict=True))
        checked = self._read_columns(columns)
        if any(new is not old for new, old in zip(checked, columns, strict=True)):
            rows = list(zip(*checked, strict=True))
        cls, tail, make = self.cls, self.tails[width], tuple.__new__
        return [make(cls, row + tail) for row in rows]

    def parts(self, value: object) -> Iterator[tuple[str, Field, object]]:
        if isinstance(value, (tuple, list)) and len(value) >= self.width_min:
            for name, field, held in zip(self.names, self.fields, value, strict=False):
                yield f".{name}", field, held

    def _read_columns(self, columns: list[tuple[object, ...]]) -> list[Sequence[object]]:
        done: list[Sequence[object]] = []
        try:
            for field, column in zip(self.fields, columns, strict=False):
                done.append(field.read_column(column))
        except FieldError as invalid:
            raise invalid.within(f".{self.names[len(done)]}") from None
        return done

    def _no_row(self, row: object) -> FieldError:
        if not isinstance(row, (tuple, list)):
            return FieldError(f"{describe_value(row)} is not a list of fields")
        names = ", ".join(self.names[: self.width_min])
        return FieldError(f"{len(row)} fields; at least {self.width_min} ({names})")


class Constrained:
    """A record with a cross-field `rule`, which runs only for rows whose `given` field is non-zero."""

    def __init__(self, record: Record | Constrained, rule: Callable[[Any], None], *, given: str) -> None:
        self._record, self._rule = record, rule
        self.names: tuple[str, ...] = record.names
        self._place = record.names.index(given)

    def read(self, row: object) -> tuple[Any, ...]:
        value = self._record.read(row)
        if value[self._place]:
            self._rule(value)
        return value

    def read_column(self, column: Sequence[object]) -> Sequence[tuple[Any, ...]]:
        values = self._record.read_column(column)
        row = 0
        try:
            for row, value in enumerate(values):  # noqa: B007  used in the except clause
                if value[self._place]:
                    self._rule(value)
        except FieldError as invalid:
            invalid.row = row
            raise
        return values

    def parts(self, value: object) -> Iterator[tuple[str, Field, object]]:
        return self._record.parts(value)
