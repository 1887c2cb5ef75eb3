"""Validators for rows of named fields."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, TypeAlias

from tq.protocol.fields import NEVER_PLAIN, ROW_TYPES, Field, FieldError, describe_value, read_each

_BATCH_ROWS_MIN = 8
"""Approximate batch size from which validating by column is faster."""

_Reader: TypeAlias = Callable[[Sequence[object]], tuple[Any, ...]]
RowRule: TypeAlias = Callable[[Any], None]
"""A check across the fields of a row. Raises FieldError."""
_READER = """
def read(row):
    [{values}] = row
    {checks}
    record = new(cls, ({values}) + tail)
    {rules}
    return record
"""
_CHECK = """
    if not ({test}):
        try:
            value{at} = field{at}.read(value{at})
        except FieldError as invalid:
            raise invalid.within(".{name}") from None
"""
_RULE = """
    if record[{at}]:
        rule{at}(record)
"""


class Record:
    """Validates a row and converts it to `cls`, a NamedTuple or plain tuple.

    Missing trailing fields take their defaults and extra ones are ignored, so either side may be newer.

    A call per field would cost several times as much as the checks. The first row of each width therefore
    compiles a function that has them inline, in the way that `dataclasses` builds an `__init__`.
    """

    plain_test = NEVER_PLAIN

    def __init__(
        self, cls: type[tuple[Any, ...]], rules: Mapping[str, RowRule] | None = None, /, **fields: Field
    ) -> None:
        """Build the validator. rules: each runs only for rows in which the field of that name is set."""
        self.cls = cls
        self.names = tuple(fields)
        self.fields = tuple(fields.values())
        defaults: dict[str, object] = getattr(cls, "_field_defaults", {})
        self._rules = {self.names.index(name): rule for name, rule in (rules or {}).items()}
        self._readers: dict[int, _Reader] = {}
        self.width = len(fields)
        self.width_min = self.width - len(defaults)
        self.defaults = tuple(defaults.values())
        self.tails = tuple(self.defaults[max(0, n - self.width_min) :] for n in range(self.width + 1))
        """tails[n] holds the defaults that complete a row of n fields."""

    def read(self, row: object) -> tuple[Any, ...]:
        if not isinstance(row, ROW_TYPES):
            raise self._no_row(row)
        return (self._readers.get(len(row)) or self._reader_for(row))(row)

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
        records = [make(cls, row + tail) for row in rows]
        for at, rule in self._rules_for(width).items():
            _check_each(records, at, rule)
        return records

    def parts(self, value: object) -> Iterator[tuple[str, Field, object]]:
        if isinstance(value, ROW_TYPES) and len(value) >= self.width_min:
            for name, field, held in zip(self.names, self.fields, value, strict=False):
                yield f".{name}", field, held

    def _reader_for(self, row: Sequence[object]) -> _Reader:
        width = len(row)
        if width < self.width_min:
            raise self._no_row(row)
        if width > self.width:
            return lambda longer: self.read(longer[: self.width])
        checks = (
            _CHECK.format(test=field.plain_test.format(f"value{at}"), at=at, name=self.names[at])
            for at, field in enumerate(self.fields[:width])
        )
        source = _READER.format(
            values="".join(f"value{at}, " for at in range(width)),
            checks="".join(checks),
            rules="".join(_RULE.format(at=at) for at in self._rules_for(width)),
        )
        names: dict[str, Any] = {f"field{at}": field for at, field in enumerate(self.fields)}
        names.update({f"rule{at}": rule for at, rule in self._rules.items()})
        names.update(new=tuple.__new__, cls=self.cls, tail=self.tails[width], FieldError=FieldError)
        exec(compile(source, f"<reader of {self.cls.__name__}>", "exec"), names)
        self._readers[width] = names["read"]
        return self._readers[width]

    def _rules_for(self, width: int) -> dict[int, RowRule]:
        """Return the rules that a row of this width can trigger, by the position of their field."""
        return {at: rule for at, rule in self._rules.items() if at < width or self.tails[width][at - width]}

    def _read_columns(self, columns: list[tuple[object, ...]]) -> list[Sequence[object]]:
        done: list[Sequence[object]] = []
        try:
            for field, column in zip(self.fields, columns, strict=False):
                done.append(field.read_column(column))
        except FieldError as invalid:
            raise invalid.within(f".{self.names[len(done)]}") from None
        return done

    def _no_row(self, row: object) -> FieldError:
        if not isinstance(row, ROW_TYPES):
            return FieldError(f"{describe_value(row)} is not a list of fields")
        names = ", ".join(self.names[: self.width_min])
        return FieldError(f"{len(row)} fields; at least {self.width_min} ({names})")


def _check_each(records: Sequence[tuple[Any, ...]], at: int, rule: RowRule) -> None:
    row = 0
    try:
        for row, record in enumerate(records):  # noqa: B007  used in the except clause
            if record[at]:
                rule(record)
    except FieldError as invalid:
        invalid.row = row
        raise
