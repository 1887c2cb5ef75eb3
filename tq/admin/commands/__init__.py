"""The commands. Each module exports a `COMMANDS` table, and a function's docstring is its help text."""

from collections.abc import Callable, Sequence
from typing import NamedTuple


class Command(NamedTuple):
    """A subcommand. Each example holds the arguments that follow its name."""

    name: str
    function: Callable[..., None]
    examples: Sequence[str] = ("",)
