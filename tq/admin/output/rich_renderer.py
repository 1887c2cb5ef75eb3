"""Renders views with Rich. Text is never interpreted as markup, links or escape codes."""

from rich.cells import cell_len
from rich.console import Console, ConsoleOptions, Group, RenderableType, RenderResult
from rich.table import Table
from rich.text import Text

from tq.admin.output.humanize import escape_line, escape_lines
from tq.admin.output.model import Cell, Grid, KeyValues, Part, Styled, TypeName, View

SHORTENED_CELLS_MIN = 16
FUNCTION_CELLS_MAX = 32
"""The widest function name that a table keeps whole, even if optional columns must go."""
WRAPPED_CELLS = 60
"""The width that a wrapped column must get, for which optional columns are dropped."""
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
        return _FittedGrid(part) if part.shortened or _type_widths(part) else _grid(part)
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
        overflow = "ellipsis" if no_wrap else "fold"
        table.add_column(header.lstrip(">"), justify=side, no_wrap=no_wrap, overflow=overflow)  # type: ignore[arg-type]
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
        table, types = _grid(Grid(list(widths), (), grid.unwrapped)), _type_widths(grid)
        for header, column in zip(widths, table.columns, strict=True):
            if header == grid.wrapped:
                column.width = widths[header]
            elif grid.shortened:
                column.overflow = "ellipsis"
            elif header in types:  # the other columns wrap instead
                column.no_wrap = True
        for row in grid.rows:
            cells = dict(zip(grid.headers, row, strict=True))
            table.add_row(
                *(
                    _text(cells[header]) if header == grid.wrapped else _cut(cells[header], width)
                    for header, width in widths.items()
                )
            )
        yield table


def _fit(grid: Grid, columns: dict[str, list[Text]], cells: int) -> dict[str, int]:
    """Return the width of each column that is shown."""
    widths = {
        header: max([len(header.lstrip(">")), *(text.cell_len for text in texts)])
        for header, texts in columns.items()
    }

    floors = dict.fromkeys(grid.shortened, 0) | _type_widths(grid)
    if grid.wrapped:
        floors[grid.wrapped] = WRAPPED_CELLS

    def capped(cap: int) -> dict[str, int]:
        return {header: min(width, max(cap, floors.get(header, width))) for header, width in widths.items()}

    def spare(cap: int) -> int:
        return cells - sum(capped(cap).values()) - GAP_CELLS * (len(widths) - 1)

    def fits(cap: int) -> bool:
        return spare(cap) >= 0

    for header in grid.optional:
        if not fits(SHORTENED_CELLS_MIN):
            del widths[header]
    if grid.wrapped and not fits(SHORTENED_CELLS_MIN):
        floors[grid.wrapped] = min(widths[grid.wrapped], WRAPPED_CELLS) + spare(SHORTENED_CELLS_MIN)
    if grid.shortened and not fits(SHORTENED_CELLS_MIN):
        floors = dict.fromkeys(floors, 0)
    caps = range(min(max(widths.values()), cells), SHORTENED_CELLS_MIN, -1)
    return capped(next(filter(fits, caps), SHORTENED_CELLS_MIN))


def _type_widths(grid: Grid) -> dict[str, int]:
    """Return, for each column with task types, the width that shows their functions."""
    widths: dict[str, int] = {}
    for row in grid.rows:
        for header, cell in zip(grid.headers, row, strict=True):
            if isinstance(cell, TypeName):
                function = min(cell_len(escape_line(cell.name.rpartition(".")[2])), FUNCTION_CELLS_MAX)
                widths[header] = max(widths.get(header, 0), cell_len(f"{cell.prefix}…") + function)
    return widths


def _cut(cell: Cell, width: int) -> Text:
    text = _text(cell)
    if isinstance(cell, TypeName):
        name = cell.name
        while text.cell_len > width and "." in name.rstrip("."):
            name = name.partition(".")[2]
            text = _text(f"{cell.prefix}…{name}")
    text.truncate(width, overflow="ellipsis")
    return text


def _text(cell: Cell) -> Text:
    if isinstance(cell, TypeName):
        cell = cell.prefix + cell.name
    return (
        Text(escape_line(cell.text), style=cell.style)
        if isinstance(cell, Styled)
        else Text(escape_line(cell))
    )
