"""An ext4 loop device per node, to simulate full disks and power loss. Needs root.

A copy of the image holds only what the kernel has sent to the device, which is what survives a power loss.
`commit=300` prevents background flushes. The broker must be paused during the copy.
"""

import errno
import os
import shutil
from collections.abc import Sequence
from pathlib import Path

from lab.shell import run, try_to

IMAGE_BYTES = 1024**3
"""Sparse: costs what is written."""
LEFT_BYTES = 64 * 1024
BLOCK_BYTES = 4096
BALLOON = "balloon"


class LoopDisks:
    """Implements `testbed.Disks`. Leftover mounts vanish with the process's mount namespace."""

    def __init__(self, directory: Path, nodes: Sequence[str]) -> None:
        self._directory = directory
        for node in nodes:
            with self._image(node).open("wb") as image:
                image.truncate(IMAGE_BYTES)
            run(
                "mkfs.ext4",
                "-q",
                "-F",
                "-m",
                "0",
                "-E",
                "lazy_itable_init=1,lazy_journal_init=1",
                str(self._image(node)),
            )
            self._mount(node)

    def data_dir(self, node: str) -> Path:
        return self._place(node) / "data"

    def fill(self, name: str) -> None:
        """Leave at most LEFT_BYTES free."""
        place = self._place(name)
        size, part = 0, IMAGE_BYTES
        with (place / BALLOON).open("wb") as balloon:
            while (part := min(part, shutil.disk_usage(place).free - LEFT_BYTES)) > BLOCK_BYTES:
                try:
                    os.posix_fallocate(balloon.fileno(), size, part)
                    size += part
                except OSError as error:
                    if error.errno != errno.ENOSPC:
                        raise
                    part //= 2

    def free(self, name: str) -> None:
        (self._place(name) / BALLOON).unlink(missing_ok=True)

    def snapshot(self, name: str) -> None:
        run("cp", "--sparse=always", "--reflink=auto", str(self._image(name)), str(self._snapshot_path(name)))

    def lose_power(self, name: str) -> None:
        run("umount", str(self._place(name)))
        self._snapshot_path(name).replace(self._image(name))
        self._mount(name)

    def close(self) -> None:
        for place in self._directory.glob("*.disk"):
            try_to("umount", "--lazy", str(place))

    def _mount(self, name: str) -> None:
        self._place(name).mkdir(exist_ok=True)
        run("mount", "-o", "loop,commit=300", str(self._image(name)), str(self._place(name)))

    def _place(self, name: str) -> Path:
        return self._directory / f"{name}.disk"

    def _image(self, name: str) -> Path:
        return self._directory / f"{name}.image"

    def _snapshot_path(self, name: str) -> Path:
        return self._directory / f"{name}.photograph"
