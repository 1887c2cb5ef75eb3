"""Atomic, durable writes inside the deployment directory, and its templates."""

import os
import tempfile
from importlib.resources import files
from pathlib import Path
from string import Template

from tq.admin.backups import sync_directory
from tq.host import paths

PRIVATE, PUBLIC, EXECUTABLE = 0o600, 0o644, 0o700


class _Template(Template):
    delimiter = "@"  # the files use `$` themselves


def template(name: str, **values: str) -> str:
    """Return a file of `templates/`, with any `values` substituted for `@name`."""
    text = (files(__package__) / "templates" / name).read_text(encoding="utf-8")
    return _Template(text).substitute(values) if values else text


def install_script() -> str:
    """Return install.sh with its Python program inside, so that a host needs no further file."""
    program = (files(__package__) / "environment_name.py").read_text(encoding="utf-8")
    return template("install.sh").replace("# tq-admin init puts environment_name.py here.\n", program)


class Writer:
    """Writes files below `root`. `written` lists those whose content changed."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.written: list[str] = []

    def create(self, name: str, text: str, mode: int) -> None:
        """Write a file unless it exists."""
        if not os.path.lexists(self.root / name):
            self._write(name, text, mode, may_replace=False)

    def replace(self, name: str, text: str, mode: int) -> None:
        path = self.root / name
        if paths.exists(path) and path.read_bytes() == text.encode():
            path.chmod(mode)
        else:
            self._write(name, text, mode, may_replace=True)

    def _write(self, name: str, text: str, mode: int, *, may_replace: bool) -> None:
        path = self.root / name
        for directory in reversed(Path(name).parents):
            (self.root / directory).mkdir(0o700, exist_ok=True)
        descriptor, staging = tempfile.mkstemp(dir=path.parent, prefix=".tq-")  # mode 0600
        try:
            with open(descriptor, "wb") as stream:
                stream.write(text.encode())
                stream.flush()
                os.fchmod(descriptor, mode)
                os.fsync(descriptor)
            # Unlike a rename, a link fails if a concurrent run has created the file.
            (os.replace if may_replace else os.link)(staging, path)
        finally:
            Path(staging).unlink(missing_ok=True)
        sync_directory(path.parent)
        self.written.append(name)
