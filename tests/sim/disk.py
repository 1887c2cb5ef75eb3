"""A simulated disk with latency and failures. Each kind of content defines its own `crash` behaviour."""

import errno
from collections import deque
from collections.abc import Callable
from random import Random
from typing import Any, Protocol

from tests.sim.loop import SimLoop
from tests.sim.world import World

SYNC_SECONDS = (0.0002, 0.003)
"""How long a healthy disk takes for one job."""


class Content(Protocol):
    """Something kept on a disk that outlives the processes."""

    def crash(self, rng: Random) -> None:
        """The power is gone: what was not synced may be gone, or part of it."""
        ...


class SimDisk:
    """slow_until: jobs are slow until then. fails_next: the next sync raises. writes_left: until full.

    limps_until: each job takes `limp_seconds` until then. hung_until: none that begins earlier ends earlier.
    """

    def __init__(self, rng: Random) -> None:
        self.rng = rng
        self.contents: list[Content] = []
        self.slow_until = 0.0
        self.slow_seconds = 0.0
        self.limps_until = self.limp_seconds = 0.0
        self.hung_since = self.hung_until = 0.0
        self.faulty_until = 0.0
        """The end of the last job that a fault delayed."""
        self.fails_next: OSError | None = None
        self.writes_left: int | None = None
        self.syncs = 0
        self.threads: dict[str, SimDiskThread] = {}
        """Those of the latest process, by name."""

    def seconds(self, now: float, slowness: int = 1) -> float:
        """How long a job begun now takes."""
        base = slowness * self.rng.uniform(*SYNC_SECONDS)
        delay = self.slow_seconds * self.rng.random() if now < self.slow_until else 0.0
        delay = max(delay, self.limp_seconds * (now < self.limps_until), self.hung_until - now)
        if delay:
            self.faulty_until = max(self.faulty_until, now + base + delay)
        return base + delay

    def check(self) -> None:
        """To be called by whatever syncs. Raises OSError when the disk fails or is full."""
        self.syncs += 1
        error, self.fails_next = self.fails_next, None
        if error is not None:
            raise error
        self.reserve_space()

    def reserve_space(self) -> None:
        """To be called by whatever writes. Raises OSError when the disk is full."""
        if self.writes_left is None:
            return
        if self.writes_left == 0:
            raise OSError(errno.ENOSPC, "no space left on the simulated disk")
        self.writes_left -= 1

    def lose_power(self) -> None:
        for content in self.contents:
            content.crash(self.rng)

    def repair(self) -> None:
        """Clear all injected disk faults."""
        self.fails_next = None
        self.writes_left = None
        self.slow_until = self.limps_until = self.hung_until = 0.0
        for thread in self.threads.values():
            thread.hurry()


class SimDiskThread:
    """`DiskThread` in virtual time: one job at a time, in order."""

    def __init__(
        self,
        world: World,
        loop: SimLoop,
        disk: SimDisk,
        on_fatal: Callable[[BaseException], None],
        name: str = "journal",
        slowness: int = 1,
    ) -> None:
        """slowness: multiplies the time of a healthy disk's jobs."""
        self._slowness = slowness
        self._world = world
        self._loop = loop
        self._disk = disk
        self._on_fatal = on_fatal
        self._jobs: deque[tuple[Callable[[], Any], Callable[[Any], None] | None]] = deque()
        self._under_way: Any = None
        self._seconds = 0.0
        self.job_seconds = 0.0
        """How long the job took whose callback is running."""
        disk.threads[name] = self

    @property
    def is_idle(self) -> bool:
        """Only for every other sync of a fast disk.

        A job on the loop takes no virtual time, so no fault could fall inside it.
        """
        return not self._jobs and self._world.now >= self._disk.slow_until and self._disk.syncs % 2 == 0

    def run_on_loop(self, job: Callable[[], Any]) -> Any:
        return job()

    def start(self) -> None:
        """Nothing to start: jobs run when the world comes to them."""

    def run(self, job: Callable[[], object]) -> None:
        self._put(job, None)

    def call(self, job: Callable[[], Any], done: Callable[[Any], None]) -> None:
        self._put(job, done)

    def cut_short(self, rng: Random) -> None:
        """Kill the process. The job in progress may still complete, without its callback."""
        if self._jobs and rng.random() < 0.5:
            job, done = self._jobs[0]
            if done is not None:
                try:
                    job()
                except OSError:
                    return

    async def stop(self) -> None:
        return None

    def _put(self, job: Callable[[], Any], done: Callable[[Any], None] | None) -> None:
        self._jobs.append((job, done))
        if len(self._jobs) == 1:
            self._begin()

    def _begin(self) -> None:
        self._seconds = self._disk.seconds(self._world.now, self._slowness)
        self._under_way = self._loop.call_later(self._seconds, self._finish)

    def hurry(self) -> None:
        """End the wait for the job in progress, because the disk has been repaired."""
        if self._jobs:
            self._under_way.cancel()
            self._begin()

    def _finish(self) -> None:
        job, done = self._jobs.popleft()
        self.job_seconds = self._seconds
        try:
            result = job()
        except Exception as error:  # noqa: BLE001 - handed on, as the real thread does
            result = error
            done = done or self._on_fatal
        if self._jobs:
            self._begin()
        if done is not None:
            done(result)
