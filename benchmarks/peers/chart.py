"""Draw grouped horizontal bars as SVG, one panel per workload."""

from collections.abc import Iterator, Mapping, Sequence
from html import escape

from benchmarks.pages import rounded

Panel = Mapping[str, Mapping[str, float]]
"""system -> series -> value; a system may lack a series"""

COLOURS = ("#9db8d9", "#d9822b", "#1f4e8c")
LABEL_WIDTH, PANEL_WIDTH, BAR_WIDTH_MAX = 160, 240, 175
TOP, ROW_HEIGHT, BAR_HEIGHT = 66, 54, 15


def draw(title: str, series: Sequence[str], panels: Mapping[str, Panel]) -> str:
    """Every panel lists the same systems, and has its own linear scale that starts at zero."""
    systems = list(next(iter(panels.values())))
    width, height = LABEL_WIDTH + PANEL_WIDTH * len(panels), TOP + ROW_HEIGHT * len(systems)
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" role="img"'
        f' viewBox="0 0 {width} {height}" font-family="sans-serif" font-size="12" fill="#222">',
        f"<title>{escape(title)}</title>",
        _rectangle(0, 0, width, height, "#fff"),
        _text(10, 22, title, weight="bold"),
    ]
    colours = dict(zip(series, COLOURS, strict=True))
    for number, (name, colour) in enumerate(colours.items()):
        x = width - 265 + 85 * number
        lines += [_rectangle(x, 11, 13, 13, colour), _text(x + 18, 22, name)]
    lines += [_text(10, TOP + ROW_HEIGHT * row + BAR_HEIGHT + 4, name) for row, name in enumerate(systems)]
    for column, (name, panel) in enumerate(panels.items()):
        lines += _panel(LABEL_WIDTH + PANEL_WIDTH * column, name, panel, colours)
    return "\n".join([*lines, "</svg>\n"])


def _panel(x: int, title: str, panel: Panel, colours: Mapping[str, str]) -> Iterator[str]:
    yield _text(x, TOP - 12, title, weight="bold")
    largest = max(max(values.values()) for values in panel.values())
    for row, values in enumerate(panel.values()):
        for number, (series, value) in enumerate(values.items()):
            y, width = TOP + ROW_HEIGHT * row + BAR_HEIGHT * number, BAR_WIDTH_MAX * value / largest
            yield _rectangle(x, y, width, BAR_HEIGHT - 1, colours[series])
            yield _text(x + width + 4, y + BAR_HEIGHT - 4, rounded(value))


def _rectangle(x: float, y: float, width: float, height: float, colour: str) -> str:
    return f'<rect x="{x}" y="{y}" width="{width:.1f}" height="{height}" fill="{colour}"/>'


def _text(x: float, y: float, text: str, *, weight: str = "normal") -> str:
    return f'<text x="{x:.0f}" y="{y}" font-weight="{weight}">{escape(text)}</text>'
