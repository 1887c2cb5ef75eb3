"""What the worker can say about the subprocesses of a step whose function has ended."""

from enum import Enum, auto
from typing import NamedTuple


class Subprocesses(Enum):
    """The results of checking a step's subprocesses, other than `Killed`."""

    UNDISTURBED = auto()
    """No subprocess was killed with the attempt, so the step's outcome may be saved."""
    NOT_KNOWN_YET = auto()
    """A subprocess has died of a signal that may be about to stop the worker too, so ask again."""


class Killed(NamedTuple):
    """A subprocess was killed along with its attempt, so the step's outcome must not be saved."""

    reason: str
