"""Declares settings as dataclass fields, and inspects the declarations."""

import dataclasses
from collections import Counter
from collections.abc import Iterator
from typing import Any, NamedTuple

from tq.config.values import ValueType

ENVIRONMENT_PREFIX = "TQ_"
_NEEDS_SECTION = {("raft", "tls_ca"), ("backend", "kind"), ("worker", "app")}
"""The settings whose flag must include the section's name.

Alone, these would read as the CA of --tls-cert, the worker's --kind, and its argument.
"""


@dataclasses.dataclass(frozen=True)
class Setting:
    """Metadata of a setting.

    doc: description, with the unit, for --help and the reference. flag: name without dashes, or empty.
    switch: the flag takes no value. secret: hidden from messages and reprs.
    """

    value_type: ValueType
    doc: str
    flag: str = ""
    switch: bool = False
    secret: bool = False
    metavar: str = ""


def setting(default: Any, value_type: ValueType, doc: str, *, flag: str = "", secret: bool = False) -> Any:
    """Declare a field of a section. `flag` is `name METAVAR`, or `name` alone for a switch."""
    name, _, metavar = flag.partition(" ")
    declared = Setting(value_type, doc, name, bool(name) and not metavar, secret, metavar)
    return dataclasses.field(default=default, repr=not secret, metadata={"setting": declared})


def required(value_type: ValueType, doc: str, *, secret: bool = False) -> Any:
    """Declare a field without a default."""
    return dataclasses.field(repr=not secret, metadata={"setting": Setting(value_type, doc, secret=secret)})


def section(cls: type[Any]) -> Any:
    """Declare a field that holds a nested section of the configuration."""
    return dataclasses.field(default_factory=cls, metadata={"section": cls})


def sections(cls: type[Any], doc: str) -> Any:
    """Declare a field that holds a list of sections, such as the API keys."""
    return dataclasses.field(default=(), metadata={"sections": cls, "doc": doc})


class Flag(NamedTuple):
    """A command-line flag (`name`, without dashes) and its environment variable."""

    name: str
    variable: str
    path: tuple[str, ...]
    setting: Setting


def settings_of(
    model: type[Any], path: tuple[str, ...] = ()
) -> Iterator[tuple[tuple[str, ...], dataclasses.Field[Any]]]:
    """Yield every setting with its path, in declaration order. List entries appear under `name[]`."""
    for field in dataclasses.fields(model):
        here = (*path, field.name)
        if "section" in field.metadata:
            yield from settings_of(field.metadata["section"], here)
        elif "sections" in field.metadata:
            yield from settings_of(field.metadata["sections"], (*path, f"{field.name}[]"))
        elif "setting" in field.metadata:
            yield here, field


def differences(one: Any, other: Any, path: tuple[str, ...] = ()) -> Iterator[str]:
    """Yield the dotted names of the settings that differ. A list of sections counts as one setting."""
    for field in dataclasses.fields(one):
        here = (*path, field.name)
        left, right = getattr(one, field.name), getattr(other, field.name)
        if "section" in field.metadata:
            yield from differences(left, right, here)
        elif field.metadata and left != right:
            yield ".".join(here)


def flags_of(model: type[Any]) -> dict[str, Flag]:
    """Return the flags of a model's settings, by name."""
    found = {}
    for path, field in settings_of(model):
        declared: Setting = field.metadata["setting"]
        if declared.flag:
            found[declared.flag] = Flag(declared.flag, variable_of(declared.flag), path, declared)
    return found


def key_flags_of(model: type[Any]) -> dict[str, Flag]:
    """Return the flags named after the file's keys: `section-key`, and `key` if no other setting has it.

    They have no variables, because a file may already refer to one of that name for part of a value.
    """
    declared = flags_of(model)
    fields = {path: field for path, field in settings_of(model) if len(path) == 2}
    uses = Counter(key for _, key in fields)
    found = {}
    for path, field in fields.items():
        is_clear = uses[path[1]] == 1 and path not in _NEEDS_SECTION
        for words in (path, path[1:]) if is_clear else (path,):
            if (name := "-".join(words).replace("_", "-")) not in declared:
                found[name] = Flag(name, "", path, field.metadata["setting"])
    return found


def variable_of(flag: str) -> str:
    """Return a flag's environment variable, such as `TQ_BROKER_ADDR` for `broker-addr`."""
    return ENVIRONMENT_PREFIX + flag.replace("-", "_").upper()
