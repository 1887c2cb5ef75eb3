"""The interface through which logs use the disk thread."""

from collections.abc import Callable
from functools import partial
from typing import Protocol

from tq.broker.awaiting import awaited


class Disk(Protocol):
    """The methods of the disk thread that a log needs. See `storage.disk.DiskThread`."""

    @property
    def is_idle(self) -> bool: ...

    def run(self, job: Callable[[], object]) -> None: ...

    def run_on_loop[Result](self, job: Callable[[], Result]) -> Result: ...

    def call[Result](self, job: Callable[[], Result], done: Callable[[Result | Exception], None]) -> None: ...


async def run_on_disk[Result](disk: Disk, job: Callable[[], Result]) -> Result:
    """Run job on the disk thread and wait for it; raises what it raised."""
    return await awaited(partial(disk.call, job))
