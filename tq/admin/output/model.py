"""Table output as plain data, so that building it does not import Rich."""

from collections.abc import Sequence
from typing import NamedTuple, TypeAlias


class Styled(NamedTuple):
    """Text with a Rich style, which applies only on terminals."""

    text: str
    style: str = ""


class TypeName(NamedTuple):
    """A task type, such as `shop.tasks.charge`, after an optional prefix. A narrow table cuts its modules."""

    name: str
    prefix: str = ""


Cell: TypeAlias = str | Styled | TypeName


class KeyValues(NamedTuple):
    """One name and value per line. Empty values are omitted."""

    pairs: Sequence[tuple[str, Cell]]


class Grid(NamedTuple):
    """A table. A header starting with `>` right-aligns its column. The first `unwrapped` never wrap.

    To fit a narrow terminal, the `shortened` columns are cut instead of wrapped, and then the `optional` ones
    are left out, in that order. Both are given by header. A column with a TypeName is always shortened.
    The `wrapped` column is never cut. The optional ones make room for it.
    """

    headers: Sequence[str]
    rows: Sequence[Sequence[Cell]]
    unwrapped: int = 1
    shortened: Sequence[str] = ()
    optional: Sequence[str] = ()
    wrapped: str = ""


class TextBlock(NamedTuple):
    """Verbatim text with an optional heading."""

    text: str
    heading: str = ""


Part: TypeAlias = KeyValues | Grid | TextBlock | Styled
View: TypeAlias = Sequence[Part]
"""Parts from top to bottom, separated by blank lines."""
