"""Renders views with Rich. Text is never interpreted as markup, links or escape codes."""

from __future__ import annotations

from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from tq.admin.output.humanize import escape_line, escape_lines
from tq.admin.output.model import Cell, Grid, KeyValues, Part, Styled, View


def render(view: View) -> RenderableType:
    parts: list[RenderableType] = []
    for position, part in enumerate(view):
        parts += [Text(), _part(part)] if position else [_part(part)]
    return Group(*parts)


def _part(part: Part) -> RenderableType:
    if isinstance(part, KeyValues):
        return _key_values(part)
    if isinstance(part, Grid):
        return _grid(part)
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
        table.add_column(header.lstrip(">"), justify=side, no_wrap=position == 0)  # type: ignore[arg-type]
    for row in part.rows:
        table.add_row(*(_text(cell) for cell in row))
    return table


def _text(cell: Cell) -> Text:
    return (
        Text(escape_line(cell.text), style=cell.style)
        if isinstance(cell, Styled)
        else Text(escape_line(cell))
    )
