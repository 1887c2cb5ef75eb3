"""Identifies the code that a worker runs, so that the broker can tell when it has changed."""

import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from hashlib import blake2b
from itertools import islice
from pathlib import Path

from tq.app.tasks.definition import Definition
from tq.app.values.annotations import underlying

FILES_MAX = 10_000
"""Source files that are read of each package or directory."""
DIGEST_BYTES = 6
_LIBRARY_DIRECTORIES = ("site-packages", "dist-packages")
_NOT_THE_APPLICATION = ("tq", "__main__", "__mp_main__")


def source_digest(definitions: Iterable[Definition], app_path: str) -> str:
    """Return a digest of the top-level packages of the App and of its tasks, wherever they are installed.

    For a module outside any package, it covers the modules beside it. Unless they are among the installed
    libraries, it also covers the packages beside them that have been imported.
    """
    modules = {getattr(underlying(each.function), "__module__", None) or "" for each in definitions}
    names = {name.partition(".")[0] for name in (*modules, app_path.partition(":")[0])} - {"", "tq"}
    projects = {each for each in map(_directory_of, names) if each and each.name not in _LIBRARY_DIRECTORIES}
    imported = [name for name in list(sys.modules) if "." not in name and name not in _NOT_THE_APPLICATION]
    names |= {name for name in imported if _directory_of(name) in projects}
    digest = blake2b(digest_size=DIGEST_BYTES)
    for file, path in sorted({each for name in names for each in _source_files(name)}):
        with suppress(OSError):
            digest.update(file.encode(errors="replace") + blake2b(path.read_bytes()).digest())
    return digest.hexdigest()


def _directory_of(name: str) -> Path | None:
    """Return the directory that holds a top-level module or package."""
    attributes = getattr(sys.modules.get(name), "__dict__", {})
    location = next(iter(attributes.get("__path__") or ()), None) or attributes.get("__file__")
    return Path(location).parent if isinstance(location, str) else None


def _source_files(name: str) -> Iterator[tuple[str, Path]]:
    """Yield each file's name within its directory, and its path."""
    module = sys.modules.get(name)
    searches = [(Path(each), "**/*.py") for each in getattr(module, "__path__", ())]
    if not searches and (file := getattr(module, "__file__", None)):
        searches = [(Path(file).parent, "*.py")]
    for directory, pattern in searches:
        for path in islice(directory.glob(pattern), FILES_MAX):
            yield path.relative_to(directory).as_posix(), path
