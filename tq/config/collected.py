"""Collects settings from files, variables and flags, with the place of each. It needs no YAML library."""

import dataclasses
from typing import TypeAlias

from tq.config.problems import ConfigProblems, Place, Problem, problem_at
from tq.config.values import InvalidSetting, ValueType

Path: TypeAlias = tuple[str, ...]

FILE_BYTES_MAX = 256 * 1024
"""The largest configuration file, which fits over a thousand API keys.

PyYAML takes seconds for larger files.
"""


@dataclasses.dataclass
class Collected:
    """The settings collected from the file, the environment and the flags.

    `bad` lists the paths of the invalid ones.
    """

    values: dict[Path, object] = dataclasses.field(default_factory=dict)
    places: dict[Path, Place] = dataclasses.field(default_factory=dict)
    bad: set[Path] = dataclasses.field(default_factory=set)
    problems: list[Problem] = dataclasses.field(default_factory=list)

    def put(self, path: Path, value_type: ValueType, text: str, place: Place, name: str) -> None:
        """Set a value from the variable or flag `name`, or record why it is invalid."""
        try:
            self.values[path] = value_type.read(text)
        except InvalidSetting as error:
            self.bad.add(path)
            self.problems.append(problem_at(place, name, error.text, error.remedy))
        else:
            self.places[path] = place


def read_text(file: str) -> str:
    """Read a UTF-8 file of at most FILE_BYTES_MAX. Raises ConfigProblems."""
    try:
        with open(file, "rb") as stream:
            content = stream.read(FILE_BYTES_MAX + 1)
    except OSError as error:
        text = f"cannot be read: {error.strerror or error}"
        raise file_error(Place(file), text, "check the path and its permissions") from error
    if len(content) > FILE_BYTES_MAX:
        raise file_error(
            Place(file), f"is larger than {FILE_BYTES_MAX} bytes", "check that this is the right file"
        )
    try:
        return content.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        line = content.count(b"\n", 0, error.start) + 1
        raise file_error(Place(file, line, 1), "is not UTF-8 text", "save the file as UTF-8") from None


def file_error(place: Place, text: str, remedy: str) -> ConfigProblems:
    return ConfigProblems([problem_at(place, "", text, remedy)])
