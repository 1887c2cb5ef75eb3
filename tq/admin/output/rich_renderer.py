"""Renders views with Rich. Text is never interpreted as markup, links or escape codes."""

from __future__ import annotations

from rich.console import Console, ConsoleOptions, Group, RenderableType, RenderResult
from rich.table import Table
from rich.text import Text

from tq.admin.output.humanize import escape_line, escape_lines
from tq.admin.output.model import Cell, Grid, KeyValues, Part, Styled, View

SHORTENED_CELLS_MIN = 16
GAP_CELLS = 2


def render(view: View) -> RenderableType:
    parts: list[RenderableType] = []
    for position, part in enumerate(view):
        parts += [Text(), _part(part)] if position else [_part(part)]
    return Group(*parts)


def _part(part: Part) -> RenderableType:
    if isinstance(part, KeyValues):
        return _key_values(part)
    if isinstance(part, Grid):
        return _FittedGrid(part) if part.shortened else _grid(part)
    if isinstance(part, Styled):
        return _text(part)
    body = Text(escape_lines(part.text), overflow="fold")
    return Group(Text(part.heading, style="bold"), body) if part.heading else body


def _key_values(part: KeyValues) -> Table:
    table = Table(box=None, show_header=False, pad_edge=False)
    table.add_column(style="dim", no_wrap=True)
    table.add_column(overflow="fold")
    for name, value in part.pairs:
        if value:
            table.add_row(name, _text(value))
    return table


def _grid(part: Grid) -> Table:
    table = Table(box=None, pad_edge=False, header_style="bold")
    for position, header in enumerate(part.headers):
        side = "right" if header.startswith(">") else "left"
        no_wrap = position < part.unwrapped
        table.add_column(header.lstrip(">"), justify=side, no_wrap=no_wrap)  # type: ignore[arg-type]
    for row in part.rows:
        table.add_row(*(_text(cell) for cell in row))
    return table


class _FittedGrid:
    """A grid with one line per row, as far as the terminal's width allows."""

    def __init__(self, grid: Grid) -> None:
        self._grid = grid

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        grid = self._grid
        columns = {header: [_text(row[at]) for row in grid.rows] for at, header in enumerate(grid.headers)}
        widths = _fit(grid, columns, options.max_width)
        for header, width in widths.items():
            for text in columns[header]:
                text.truncate(width, overflow="ellipsis")
        table = _grid(Grid(list(widths), ()))
        for row in zip(*(columns[header] for header in widths), strict=True):
            table.add_row(*row)
        yield table


def _fit(grid: Grid, columns: dict[str, list[Text]], cells: int) -> dict[str, int]:
    """Return the width of each column that is shown."""
    widths = {
        header: max([len(header.lstrip(">")), *(text.cell_len for text in texts)])
        for header, texts in columns.items()
    }

    def fits(cap: int) -> bool:
        capped = (min(width, cap) if header in grid.shortened else width for header, width in widths.items())
        return sum(capped) + GAP_CELLS * (len(widths) - 1) <= cells

    for header in grid.optional:
        if not fits(SHORTENED_CELLS_MIN):
            del widths[header]
    caps = range(min(max(widths.values()), cells), SHORTENED_CELLS_MIN, -1)
    cap = next(filter(fits, caps), SHORTENED_CELLS_MIN)
    return {
        header: min(width, cap) if header in grid.shortened else width for header, width in widths.items()
    }


def _text(cell: Cell) -> Text:
    return (
        Text(escape_line(cell.text), style=cell.style)
        if isinstance(cell, Styled)
        else Text(escape_line(cell))
    )
