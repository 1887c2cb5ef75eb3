"""Names a virtual environment after everything that decides its contents.

It prints the path, followed by the word `hashed` if the requirements have hashes.

The inputs are the Python, the archives in `packages/`, the requirements file, the files that it includes, and
the local archives that they name. A directory counts only by its path and the files that declare its
dependencies, so that a change of code builds nothing.

install.sh has a copy of this program and runs it before tq is installed, so it imports only the standard
library.
"""

import hashlib
import os
import re
import sys
import sysconfig
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import unquote, urlsplit

NAME_LENGTH = 12
_ARCHIVES = (".whl", ".zip", ".tar", ".tar.gz", ".tgz", ".tar.bz2", ".tar.xz")
_PROJECT_FILES = ("pyproject.toml", "setup.cfg", "setup.py")
_OPTION = re.compile(r"(--[a-z-]+|-[a-z])[\s=]*(\"[^\"]*\"|'[^']*'|\S*)")
_LOCATION = re.compile(r"(?:[\w.-]+\s*(?:\[[^]]*\])?\s*@\s*)?(.*?)(?:\[[^]]*\])?(?:\s*;.*|\s+--.*)?")
"""Matches what is left of a pip requirement without its name, extras, markers and hashes."""
_HASH_OPTION = re.compile(r"(^|\s)--(hash|require-hashes)\b")
_FIXED_URL = re.compile(r"[0-9a-f]{40}|\.whl\b")
"""Matches a URL whose target cannot change: a commit, a checksum or a wheel."""


class Inputs:
    """A digest of what pip would install. `unwatched` lists the lines whose target can change unnoticed."""

    def __init__(self) -> None:
        self.digest = hashlib.sha256()
        self.unwatched: list[str] = []
        self.has_hashes = False
        self._included: set[Path] = set()

    def add(self, content: bytes) -> None:
        self.digest.update(hashlib.sha256(content).digest())

    def add_archives(self, directory: Path) -> None:
        for path in sorted(directory.glob("*")):
            self._add_archive(path)

    def add_requirements(self, path: Path) -> None:
        """Add a file and what it names. A missing one is left for pip to report."""
        if not path.is_file() or path.resolve() in self._included:
            return
        self._included.add(path.resolve())
        content = path.read_bytes()
        self.add(content)
        try:
            text = content.decode("utf-8-sig")
        except UnicodeDecodeError:
            sys.exit(f"{path.absolute()} is not UTF-8 text; save it as UTF-8")
        for number, line in _lines_of(text):
            self.has_hashes |= _HASH_OPTION.search(line) is not None
            if not self._add_target(line, path.parent):
                self.unwatched.append(f"line {number} of {path.absolute()}")

    def _add_target(self, line: str, directory: Path) -> bool:
        """Add what a requirement line names to the digest. Return whether a change of it would be noticed."""
        option, target = _parse(line)
        path = _path_of(target)
        if option in ("-r", "--requirement", "-c", "--constraint"):
            if path:
                self.add_requirements(directory / path)
            return path is not None
        if option in ("-f", "--find-links") and path:
            self.add_archives(directory / path if (directory / path).exists() else path)
        if option not in ("", "-e", "--editable"):
            return True
        if path is None:
            return _FIXED_URL.search(line) is not None
        if ("/" in target or target.startswith(".")) and path.is_dir():
            self.add(bytes(path.resolve()))  # two applications may have the same line
            for file in (path / name for name in _PROJECT_FILES):
                self.add(file.read_bytes() if file.is_file() else b"")
            return option != ""
        self._add_archive(path)
        return True

    def _add_archive(self, path: Path) -> None:
        if path.name.endswith(_ARCHIVES) and path.is_file():
            self.add(os.fsencode(path.name))
            self.add(path.read_bytes())


def _lines_of(text: str) -> Iterator[tuple[int, str]]:
    """Yield numbered lines as pip reads them: joined, without comments, and with variables replaced."""
    joined = ""
    for number, line in enumerate(text.splitlines()):
        if line.endswith("\\") and not line.lstrip().startswith("#"):
            joined += line[:-1]
        else:
            yield number + 1, os.path.expandvars(re.sub(r"(^|\s)#.*", "", joined + line).strip())
            joined = ""


def _parse(line: str) -> tuple[str, str]:
    """Return a line's option, which is empty for a requirement, and the path or URL that it may name."""
    option = _OPTION.match(line)
    location = _LOCATION.fullmatch(option[2].strip("\"'") if option else line)
    return option[1] if option else "", location[1] if location else ""


def _path_of(target: str) -> Path | None:
    """Return the local path that a requirement names, or None for the URL of another machine."""
    if target.startswith("file:"):
        return Path(unquote(urlsplit(target).path))
    return None if "://" in target else Path(target)


def inputs_of(packages: Path, option: str, file: Path) -> Inputs:
    """Digest what pip would install.

    `option` says how pip is given `file`, as --requirement or --constraint.
    """
    inputs = Inputs()
    # The first names Python's minor version, and not its patch release.
    for text in (str(sysconfig.get_config_var("SOABI")), sys.base_prefix, option):
        inputs.add(os.fsencode(text))
    inputs.add_archives(packages)
    inputs.add_requirements(file)
    return inputs


def main(releases: str, packages: str, option: str, file: str) -> None:
    inputs = inputs_of(Path(packages), option, Path(file))
    release = Path(releases, inputs.digest.hexdigest()[:NAME_LENGTH])
    if (release / "complete").exists():
        for line in inputs.unwatched:
            sys.stderr.write(
                f"warning: {line} names a directory or a URL, which was not installed again. "
                "If its contents have changed, change that file too, if only in a comment\n"
            )
    sys.stdout.write(f"{release}{' hashed' if inputs.has_hashes else ''}\n")


if __name__ == "__main__":
    main(*sys.argv[1:])
