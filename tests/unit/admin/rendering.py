"""A sample task, and the text that tq-admin prints for a view."""

import io

from rich.console import Console

from tq.admin.output.model import View
from tq.admin.output.rich_renderer import render
from tq.model.task import TaskView

NOW_MS = 1_700_000_192_000
TASK_ID = bytes(range(16))
ID_TEXT = "00010203-0405-0607-0809-0a0b0c0d0e0f"


def task(**fields: object) -> TaskView:
    plain = TaskView(
        TASK_ID, "echo", "mail", 3, "waits for a worker", 150, NOW_MS - 192_000, NOW_MS, 0, 300_000, 3, 1, ""
    )
    return plain._replace(**fields)  # type: ignore[arg-type]


def text_of(view: View, *, width: int = 200, is_terminal: bool = False) -> str:
    out = io.StringIO()
    Console(
        file=out,
        width=width,
        force_terminal=is_terminal,
        highlight=False,
        color_system="standard" if is_terminal else None,
    ).print(render(view))
    return out.getvalue()
