"""What one execution of a program did, as seen from outside the task."""

from dataclasses import dataclass, field
from itertools import count
from typing import NamedTuple

import msgpack

from tq.messages.workflows import DONE, STEP, WAITING


class Run(NamedTuple):
    """A run of the task. sides: the block of the `change` that it took, by path.

    prediction: what the dry run said of its history: "" or the mismatch. None if it was not asked.
    """

    version: int
    park_reason: str
    sides: dict
    prediction: str | None = None


@dataclass
class Timeline:
    """The order of events across versions. A time is a number that rises with each event.

    began: when, and on which side, a run that was not parked first came to each changed statement.
    finished: when each effect happened or wait ended. repeated: when one happened again.
    warnings: the time and the log event of each. misread: the paths that got a value of another type.
    corrected: the paths whose compensation ran with its new argument.
    """

    runs: list = field(default_factory=list)
    began: dict = field(default_factory=dict)
    finished: dict = field(default_factory=dict)
    repeated: dict = field(default_factory=dict)
    warnings: list = field(default_factory=list)
    misread: list = field(default_factory=list)
    corrected: list = field(default_factory=list)
    clock: count = field(default_factory=count)


@dataclass
class Record:
    """signals: the names to send, in order. accepted: how many of them the task accepted.

    ledger: the effects of steps and children. undone: the paths whose compensation ran.
    charges: by path, 1 for each completed child of a `cancelled_call`, and -1 for each compensation.
    choices: see `Reference`. runs: for each that ended by itself, what it raised and its cause.
    stream: what a reader has who discards at each marker.
    """

    signals: list
    accepted: int = 0
    ledger: list = field(default_factory=list)
    undone: list = field(default_factory=list)
    charges: dict = field(default_factory=dict)
    choices: dict = field(default_factory=dict)
    runs: list = field(default_factory=list)
    warnings: list = field(default_factory=list)
    stream: list = field(default_factory=list)
    timeline: Timeline = field(default_factory=Timeline)
    status: str = ""
    reason: str = ""
    result: object = None
    is_cancelled: bool = False
    has_stalled: bool = False
    was_cancelled_on_dead_worker: bool = False

    def forget(self, effects, saved, *, has_crashed):
        """Take back what a run may repeat, as if it were idempotent.

        That is any step that a crash kept from being saved, and a failure that a run ended without handling.
        """
        for effect in effects:
            is_inside = any(effect.path.startswith(f"{path}/") for path, _ in saved)
            is_saved = is_inside or (effect.path, effect.has_failed) in saved
            if not is_saved and (has_crashed or effect.has_failed):
                self.ledger.remove(effect)

    def forget_withdrawn(self, steps):
        """Take back the failures in TaskGroups that tq has withdrawn, unless the program went on."""
        paths = {each.path for each in self.ledger}
        for step in steps:
            path = step.error.removeprefix("Refused: ")
            if step.state == WAITING and step.name.endswith("aborting") and f"{path}-after" not in paths:
                self.ledger[:] = [each for each in self.ledger if each.path != path or not each.has_failed]


def leaf_names(error):
    if isinstance(error, ExceptionGroup):
        return [name for each in error.exceptions for name in leaf_names(each)]
    return [type(error).__name__]


def saved_paths(steps):
    """Return the path that each step has returned or raised, and whether it raised."""
    paths = []
    for step in steps:
        if step.kind == STEP and step.state == DONE:
            value = msgpack.unpackb(step.value or b"\xc0")
            paths.append((value[0] if isinstance(value, list) else value, False))
        elif step.kind == STEP and step.error.startswith("Refused: "):
            paths.append((step.error.removeprefix("Refused: "), True))
    return paths
