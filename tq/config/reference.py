"""Generates the reference tables of `docs/reference/configuration.md` from the setting declarations."""

import dataclasses
from typing import Any

from tq.config.models import File
from tq.config.settings import Setting, settings_of, variable_of
from tq.config.values import Optional

_UNSET: dict[tuple[str, ...], str] = {
    ("broker", "host"): "unset (binds `0.0.0.0`)",
    ("auth", "enabled"): "unset",
}
"""What the reference page shows as the default of the settings for which `unset` is the safe one.

Writing the field's own default into a file would open the broker to more clients.
"""


def reference() -> str:
    """Return Markdown with one table per section."""
    return "\n".join(_section(field.name, field.metadata["section"]) for field in dataclasses.fields(File))


def _section(name: str, model: type[Any]) -> str:
    rows = [_row(path, field) for path, field in settings_of(model, (name,))]
    head = "| Setting | Default | Value | Description |\n|---|---|---|---|"
    return f"### `{name}`\n\n{(model.__doc__ or '').strip()}\n\n{head}\n" + "\n".join(rows) + "\n"


def _row(path: tuple[str, ...], field: dataclasses.Field[Any]) -> str:
    setting: Setting = field.metadata["setting"]
    names = [".".join(path[1:])]
    if setting.flag:
        names += [f"--{setting.flag}", variable_of(setting.flag)]
    default = _UNSET.get(path) or _default(field, setting)
    cells = ("<br>".join(f"`{name}`" for name in names), default, setting.value_type.expected, setting.doc)
    return "| " + " | ".join(cell.replace("|", "\\|") for cell in cells) + " |"


def _default(field: dataclasses.Field[Any], setting: Setting) -> str:
    value = field.default
    if value is dataclasses.MISSING:
        return "required"
    if value is None:
        return f"null ({setting.value_type.absent})" if isinstance(setting.value_type, Optional) else "null"
    if isinstance(value, tuple):
        return f"`[{', '.join(str(each) for each in value)}]`"
    if isinstance(value, bool):
        return f"`{str(value).lower()}`"
    return f"`{value:g}`" if isinstance(value, float) else f"`{repr(value) if value == '' else value}`"
