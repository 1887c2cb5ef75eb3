"""A small real file system, in a mount namespace that ends with it."""

import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from lab.processes import Process, wait_until

LIFETIME_S = 3600
_MOUNT = 'mount -t tmpfs -o "size=$2" none "$1" && touch "$1/mounted" && exec sleep "$3"'


class SmallDisk(NamedTuple):
    """`path` is on the disk for a program started with `enter`. Others see the disk at `outside`."""

    path: Path
    outside: Path
    enter: tuple[str, ...]

    @property
    def free_bytes(self) -> int:
        return shutil.disk_usage(self.outside).free

    def fill(self, leave_bytes: int = 0) -> Path:
        """Take the free space, as another program might, and return the file that holds it."""
        filler = self.outside / "filler"
        with filler.open("ab", buffering=0) as file, suppress(OSError):
            while (size := min(self.free_bytes - leave_bytes, 1024**2)) > 0:
                file.write(bytes(size))
        return filler


@contextmanager
def small_disk(path: Path, size_bytes: int, lifetime_s: int = LIFETIME_S) -> Iterator[SmallDisk]:
    """Mount a tmpfs on `path`. Needs root or unprivileged user namespaces."""
    path.mkdir(parents=True, exist_ok=True)
    arguments = (str(path), str(size_bytes), str(lifetime_s))
    command = ["unshare", "--map-root-user", "--mount", "sh", "-c", _MOUNT, "sh", *arguments]
    with Process(command, log_path=path.with_suffix(".mount.log")) as holder:
        outside = Path(f"/proc/{holder.pid}/root{path}")
        wait_until(lambda: not holder.is_running or (outside / "mounted").exists(), 60, what=holder.log_tail)
        if not holder.is_running:
            raise RuntimeError(f"a tmpfs cannot be mounted: {holder.log_tail()}")
        enter = ("nsenter", f"--target={holder.pid}", "--user", "--mount", "--preserve-credentials", "--wd=.")
        yield SmallDisk(path, outside, enter)
