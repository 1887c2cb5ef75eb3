"""Identifies the code that a worker runs, so that the broker can tell when it has changed."""

import os
import re
import sys
from collections.abc import Container, Iterable, Iterator
from contextlib import suppress
from hashlib import blake2b
from itertools import islice
from pathlib import Path

from tq.app.tasks.definition import Definition
from tq.app.values.annotations import underlying

FILES_MAX = 10_000
"""The most source files of one package or directory that go into the digest of the worker's code."""
DIGEST_BYTES = 6
_LIBRARY_DIRECTORIES = ("site-packages", "dist-packages")
_NOT_THE_APPLICATION = ("tq", "__main__", "__mp_main__")
_OWN_DISTRIBUTIONS = ("tq", "tq_sdk")
_METADATA_FILES = {".dist-info": "METADATA", ".egg-info": "PKG-INFO"}
_METADATA_HEAD_BYTES = 4096
_VERSION = re.compile(rb"^Version: *(\S+)", re.MULTILINE)


def code_digest(definitions: Iterable[Definition], app_path: str) -> str:
    """Return a digest of the application's source, a plus sign, and a digest of all else that it may import.

    That is the rest of its project, and the version of each installed library apart from tq.
    """
    modules = {getattr(underlying(each.function), "__module__", None) or "" for each in definitions}
    names = {name.partition(".")[0] for name in (*modules, app_path.partition(":")[0])} - {"", "tq"}
    projects = {each for each in map(_directory_of, names) if each and each.name not in _LIBRARY_DIRECTORIES}
    imported = [name for name in list(sys.modules) if "." not in name and name not in _NOT_THE_APPLICATION]
    names |= {name for name in imported if _directory_of(name) in projects}
    source = {each for name in names for each in _source_files(name)}
    others = {each for project in projects for each in islice(_project_files(project, names), FILES_MAX)}
    return f"{_digest(source)}+{_digest(others, _installed_versions())}"


def _digest(files: Iterable[tuple[str, Path]], start: bytes = b"") -> str:
    digest = blake2b(start, digest_size=DIGEST_BYTES)
    for file, path in sorted(files):
        with suppress(OSError):
            digest.update(file.encode(errors="replace") + blake2b(path.read_bytes()).digest())
    return digest.hexdigest()


def _project_files(project: Path, imported: Container[str]) -> Iterator[tuple[str, Path]]:
    """Yield the modules and packages of a project that a function may import later.

    A directory without `__init__.py` may hold anything, so only the modules directly in it count.
    """
    for entry in _entries(project):
        if not entry.stem.isidentifier() or entry.stem in imported or entry.stem in _NOT_THE_APPLICATION:
            continue
        pattern = "**/*.py" if os.path.exists(entry / "__init__.py") else "*.py"
        for path in [entry] if entry.suffix == ".py" else entry.glob(pattern):
            yield path.relative_to(project).as_posix(), path


def _installed_versions() -> bytes:
    """Read only the head of each library's metadata, which `importlib.metadata` would parse whole."""
    versions = set()
    for entry in (each for directory in sys.path for each in _entries(Path(directory))):
        name = entry.stem.partition("-")[0].lower()
        if entry.suffix in _METADATA_FILES and name not in _OWN_DISTRIBUTIONS:
            with suppress(OSError), (entry / _METADATA_FILES[entry.suffix]).open("rb") as file:
                found = _VERSION.search(file.read(_METADATA_HEAD_BYTES))
                versions.add(os.fsencode(name) + b"==" + (found[1] if found else b""))
    return b"\n".join(sorted(versions))


def _entries(directory: Path) -> list[Path]:
    try:
        return sorted(directory.iterdir())
    except OSError:
        return []


def _directory_of(name: str) -> Path | None:
    """Return the directory that holds a top-level module or package."""
    attributes = getattr(sys.modules.get(name), "__dict__", {})
    location = next(iter(attributes.get("__path__") or ()), None) or attributes.get("__file__")
    return Path(location).parent if isinstance(location, str) else None


def _source_files(name: str) -> Iterator[tuple[str, Path]]:
    """Yield the name and path of each file of a package or, for a module outside any, of those beside it."""
    module = sys.modules.get(name)
    searches = [(Path(each), "**/*.py") for each in getattr(module, "__path__", ())]
    if not searches and (file := getattr(module, "__file__", None)):
        searches = [(Path(file).parent, "*.py")]
    for directory, pattern in searches:
        for path in islice(directory.glob(pattern), FILES_MAX):
            yield path.relative_to(directory).as_posix(), path
