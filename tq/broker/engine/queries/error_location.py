"""Finds where an error was raised, from the Python traceback in its text."""

import re

FRAMES_MAX = 50
"""The most traceback frames to examine, from the innermost outwards."""
LOCATION_CHARS_MAX = 200

_MARKER = '  File "'
_FRAME = re.compile(r'  File "([^"\n]{1,1000})", line ([0-9]{1,9}), in (\S{1,200})')
_LIBRARY = re.compile(r"/(site|dist)-packages/|/lib(64)?/python3|/Lib/|^<")


def error_location(error: str) -> str:
    """Return a location such as `billing.py:42 in charge`, or an empty string if there is no traceback.

    The innermost frame outside libraries is preferred, since one library line fails for many callers. If the
    application is itself installed as a package, its frames are those in the outermost frame's package.
    The directory is left out because it differs between hosts and releases.
    """
    frames: list[tuple[str, str, str]] = []
    end = len(error)
    for _ in range(FRAMES_MAX):
        end = error.rfind(_MARKER, 0, end)
        if end < 0:
            break
        if found := _FRAME.match(error, end):
            frames.append((found[1].replace("\\", "/"), found[2], found[3]))
            if not _LIBRARY.search(frames[-1][0]):
                return _format(*frames[-1])
    if not frames:
        return ""
    package = _package(frames[-1][0])
    return _format(*next(frame for frame in frames if _package(frame[0]) == package))


def _package(path: str) -> str:
    return path.rpartition("-packages/")[2].partition("/")[0]


def _format(path: str, line: str, function: str) -> str:
    text = f"{path.rpartition('/')[2]}:{line} in {function}"[:LOCATION_CHARS_MAX]
    return "".join(filter(str.isprintable, text))
