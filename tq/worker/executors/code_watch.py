"""Notices that the code on disk is no longer the code that the worker has imported.

Each child imports the App anew, so after a deploy in place it runs another version than its worker. Refusing
such children would leave the worker without any, and no copy of the modules would cover their data files.
"""

import asyncio
import inspect
import os
import sys
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path

from tq.telemetry.logs import get_logger

log = get_logger("worker")

PACKAGE_FILES_MAX = 10_000


class CodeWatch:
    """Warns if a source file changes on disk after the worker has imported it.

    It covers the imported modules outside the standard library, and the rest of the App's package.
    """

    def __init__(self, app_path: str) -> None:
        paths = [*_package_files(app_path), *_module_files()]
        self._versions = {path: version for path in paths if (version := _version_of(path))}
        self._is_checking = self._has_warned = False

    def check_soon(self) -> None:
        """Check in a thread, because the files may be on a slow file system."""
        if not (self._is_checking or self._has_warned):
            self._is_checking = True
            try:
                asyncio.get_running_loop().run_in_executor(None, self.check)
            except RuntimeError:  # thread limit reached
                self._is_checking = False

    def check(self) -> None:
        """Warn about the first file that differs, unless that has been done."""
        self._is_checking = False  # first, so that a change during this pass gets another
        for path, version in self._versions.items():
            if (found := _version_of(path)) != version:
                has_warned, self._has_warned = self._has_warned, True
                if not has_warned:
                    what = "has changed" if found else "is gone"
                    effect = "run other code than the worker" if found else "may be unable to start"
                    text = f"{path} {what} since this worker started, so new child processes {effect}"
                    log.warning("code_changed", f"{text}; restart the worker")
                return


def _version_of(path: str) -> tuple[int, int] | None:
    with suppress(OSError):
        status = os.stat(path)
        return status.st_mtime_ns, status.st_size
    return None


def _module_files() -> Iterator[str]:
    for name, module in list(sys.modules.items()):
        # Statically, because reading an attribute would load a lazy module.
        path = inspect.getattr_static(module, "__file__", None)
        if isinstance(path, str) and name.partition(".")[0] not in sys.stdlib_module_names:
            yield os.path.abspath(path)


def _package_files(app_path: str) -> Iterator[str]:
    """List the files of the App's package, which a child may import although the worker never does."""
    package = sys.modules.get(app_path.partition(":")[0].partition(".")[0])
    for directory in getattr(package, "__path__", ()):
        yield from map(os.path.abspath, islice(Path(directory).rglob("*.py"), PACKAGE_FILES_MAX))
