"""Keeps other users of the machine from reading the tasks in a data directory that was created open."""

from contextlib import suppress
from glob import glob
from pathlib import Path
from stat import S_IRWXO

_WITH_TASKS = ("store", "journal", "damaged-*", "discard", "backup-staging", "backup-uploads")
"""The entries of a data directory that hold tasks.

The directory itself stays as it is, because it may hold other things.
"""


def close_to_others(data_dir: str, umask: int) -> None:
    """Apply `umask` to the databases and their copies, if every user can enter them."""
    for path in (Path(data_dir, name) for each in _WITH_TASKS for name in glob(each, root_dir=data_dir)):
        with suppress(OSError):  # another user owns it, or the file system has no modes
            if (mode := path.stat().st_mode) & S_IRWXO:
                path.chmod(mode & ~umask)
