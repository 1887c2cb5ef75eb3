"""Names the lines and functions of a profile. It never includes the value of a variable."""

import linecache
import os
import sysconfig
from collections.abc import Sequence

import tq
from tq.app.interpreter.asyncio_internals import Frame
from tq.messages.profiles import ProfilePlace
from tq.model.limits import PROFILE_TEXT_CHARS_MAX

_LIBRARIES = ("<", sysconfig.get_path("stdlib") + os.sep, os.path.dirname(tq.__file__) + os.sep)


def line_of(frames: Sequence[Frame], amount: int) -> ProfilePlace:
    """Attribute `amount` to the innermost line of the application in a stack, or else to its innermost
    line.
    """
    own = (each for each in reversed(frames) if not _is_library(each.path))
    path, line, function = next(own, frames[-1])
    source = linecache.getline(path, line).strip()
    return ProfilePlace(_fitted(path), line, _fitted(function), _fitted(source), amount)


def functions_of(frames: Sequence[Frame], amount: int) -> list[ProfilePlace]:
    """Attribute `amount` to each function in a stack, once however deeply it recurses."""
    functions = {(each.path, each.function) for each in frames}
    return [ProfilePlace(_fitted(path), 0, _fitted(name), "", amount) for path, name in functions]


def _is_library(path: str) -> bool:
    return path.startswith(_LIBRARIES) or f"-packages{os.sep}" in path


def _fitted(text: str) -> str:
    return text[:PROFILE_TEXT_CHARS_MAX].encode("utf-8", "replace").decode()
