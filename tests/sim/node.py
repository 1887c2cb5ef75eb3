"""One simulated node: its disk, clocks and identity, and its current process."""

from collections.abc import Callable
from functools import partial
from random import Random
from typing import Any

from tests.sim.broker import Broker
from tests.sim.consensus import Consensus, Environment, NodeFactory, Watcher
from tests.sim.disk import SimDisk, SimDiskThread
from tests.sim.loop import SimLoop
from tests.sim.network import Network
from tests.sim.schedule import Options
from tests.sim.world import StormError, World
from tq.broker.steady_clock import SteadyClock
from tq.errors import StoreDamaged

START_MS = 1_700_000_000_000
RESTART_SECONDS = 1.0
"""After this a supervisor starts a process again that stopped by itself."""
CLOCK_APART_MS = 2_000
"""How far wall clocks of nodes are apart."""


class NodeClock:
    """`tq.clock.Clock` of one node. Its wall clock is off, and may be set."""

    def __init__(self, world: World, off_ms: int) -> None:
        self._world = world
        self.off_ms = off_ms

    def now_ms(self) -> int:
        return START_MS + int(self._world.now * 1000) + self.off_ms

    def monotonic_ms(self) -> int:
        return int(self._world.now * 1000)

    def monotonic_ns(self) -> int:
        return int(self._world.now * 1_000_000_000)


class Process:
    """One incarnation."""

    def __init__(self, loop: SimLoop, threads: list[SimDiskThread]) -> None:
        self.loop = loop
        self.threads = threads
        self.raft: Consensus | None = None
        self.broker: Broker | None = None


class SimNode:
    """An `Endpoint` of the network."""

    def __init__(
        self,
        name: str,
        members: tuple[str, ...],
        world: World,
        network: Network,
        make: NodeFactory,
        options: Options,
        watcher: Watcher,
    ) -> None:
        self.name = name
        self._members = members
        self._world = world
        self._network = network
        self._make = make
        self._options = options
        self._watcher = watcher
        self.rng: Random = world.stream(f"node/{name}")
        self.disk = SimDisk(world.stream(f"disk/{name}"))
        self.clock = NodeClock(world, self.rng.randint(-CLOCK_APART_MS, CLOCK_APART_MS))
        self._disks = 1
        self.disk_id = f"{name}.1/1"
        self.drive = make.drive(self.disk, self.disk_id)
        self.is_forgetful = False
        """Its disk lost something that it had promised, and it is not a voter again."""
        self.lost_index = 0
        """The end of its log before its disk was last replaced by an older copy."""
        self._is_spoiled = False
        """The next open must detect the damage."""
        self.process: Process | None = None
        self.starts = 0
        self.is_held_down = False
        """Never restart it: its disk is lost, or it was removed."""
        network.attach(name, self)

    # ------------------------------------------------------------ what is known of it

    @property
    def incarnation(self) -> int:
        return self.starts if self.process is not None else 0

    @property
    def raft(self) -> Consensus | None:
        return self.process.raft if self.process is not None else None

    @property
    def broker(self) -> Broker | None:
        return self.process.broker if self.process is not None else None

    @property
    def is_paused(self) -> bool:
        return self.process is not None and self.process.loop.paused_until > self._world.now

    @property
    def is_leading(self) -> bool:
        return self.raft is not None and self.raft.is_leader

    @property
    def has_read_corrupt_data(self) -> bool:
        return self._options.has_health and self.raft is not None and self.raft.health.disk.is_corrupt

    @property
    def is_rolled_back(self) -> bool:
        """It has not regained the entries that an older copy of its disk lacked."""
        return bool(self.lost_index) and (self.raft is None or self.raft.commit_index < self.lost_index)

    @property
    def is_learning(self) -> bool:
        """Its process runs, on a disk that has forgotten."""
        return self.is_forgetful and not self._is_spoiled and self.process is not None

    # ------------------------------------------------------------ life

    def start(self) -> None:
        if self.process is not None or self.is_held_down:
            return
        self.starts += 1
        loop = SimLoop(self._world, self._raised)
        threads = [SimDiskThread(self._world, loop, self.disk, self._raised)]
        if slowness := self._options.store_slowness:
            threads.append(SimDiskThread(self._world, loop, self.disk, self._raised, "store", slowness))
        process = self.process = Process(loop, threads)
        around = Environment(
            self.name,
            self._members,
            self._world,
            loop,
            self.disk,
            threads[0],
            threads[-1],
            SteadyClock(self.clock, lambda: 0) if self._options.has_health else self.clock,
            self.rng,
            self.drive,
            self._options,
            self._watcher,
            partial(self._network.send, self.name),
            partial(self._network.reset, self.name),
            self._raised,
            self.clock,
            self._resync,
        )
        loop.enter(lambda: self._boot(process, around))
        if self.process is process:
            if self._is_spoiled:
                self._watcher.violated("J4 damage not noticed", self.name, "it opened")
            self._network.dial_all(self.name)

    def _boot(self, process: Process, around: Environment) -> None:
        process.raft = self._make.start(around)
        process.broker = Broker(around, process.raft)
        process.raft.begin(process.broker.replaced, process.broker.hand_over, process.broker.lead)
        process.broker.start()

    def kill(self, *, power: bool = False) -> None:
        """kill -9, or the plug pulled."""
        process, self.process = self.process, None
        if process is None:
            return
        process.loop.kill()
        if not power or self._options.is_torn:
            for thread in process.threads:
                thread.cut_short(self.rng)
        if power:
            self.disk.lose_power()
        for peer in self._members:
            if peer != self.name:
                self._network.reset(self.name, peer)

    def lose_disk(self, *, damaged: bool = False) -> None:
        """Start with an empty disk: a new one or, after corruption, the next generation."""
        self.kill()
        self.drive.close()
        self.disk.contents.clear()
        name, _, generation = self.disk_id.partition("/")
        if damaged:
            self.disk_id = f"{name}/{int(generation) + 1}"
        else:
            self._disks += 1
            self.disk_id = f"{self.name}.{self._disks}/1"
        self.drive = self._make.drive(self.disk, self.disk_id)
        self.is_forgetful = True
        self.lost_index = 0
        self._is_spoiled = False

    def restore_disk(self, drive: Any) -> None:
        """Put back an earlier copy of its drive while it is down. Its disk id stays the same."""
        self.lost_index = self.drive.last_index
        self.drive = drive
        self.disk.contents[:] = [drive.image, drive.snapshots]
        self.disk.lose_power()  # the copy was taken from a running machine
        self._watcher.covered("disks rolled back")

    def spoil(self, how: str) -> bool:
        """Corrupt the disk while the node is down. Return False if it is empty."""
        self._is_spoiled = self.drive.spoil(how, self.rng)
        self.is_forgetful = self.is_forgetful or self._is_spoiled
        return self._is_spoiled

    def pause(self, seconds: float) -> None:
        if self.process is not None:
            self.process.loop.pause_until(self._world.now + seconds)

    def resume(self) -> None:
        if self.process is not None:
            self.process.loop.resume()

    def _resync(self) -> None:
        self.lose_disk(damaged=True)
        self._world.after(RESTART_SECONDS, self.start)

    def _raised(self, error: BaseException) -> None:
        """The process raised what it did not catch."""
        if isinstance(error, StormError):
            raise error
        is_disk = isinstance(error, OSError) or isinstance(error.__cause__, OSError)
        is_expected = isinstance(error, StoreDamaged) and self._is_spoiled
        if not is_disk and not is_expected:
            kind = "damaged" if isinstance(error, StoreDamaged) else type(error).__name__
            self._watcher.violated(f"raised:{kind}", self.name, str(error)[:200])
        has_booted = self.broker is not None
        if is_expected:
            self._watcher.covered("damage noticed")
            self._resync()
            return
        if self._make.is_fail_stop or not has_booted:
            self.kill()
            self._world.after(RESTART_SECONDS, self.start)

    # ------------------------------------------------------------ the network's side

    @property
    def is_listening(self) -> bool:
        return self.raft is not None

    def admits(self, peer: str, disk: str) -> bool:
        return self.raft is not None and self.raft.admits(peer, disk)

    def refused(self, peer: str, epoch: int) -> None:
        self._notify(lambda raft: raft.refused(peer, epoch))

    def connected(self, peer: str, epoch: int) -> None:
        self._notify(lambda raft: raft.connected(peer, epoch))

    def disconnected(self, peer: str, epoch: int) -> None:
        self._notify(lambda raft: raft.disconnected(peer, epoch))

    def gone(self, peer: str, epoch: int, how: str) -> None:
        self._notify(lambda raft: raft.gone(peer, epoch, how))

    def receive(self, peer: str, frame: Any, epoch: int) -> None:
        self._notify(lambda raft: raft.receive(peer, frame, epoch))

    def ask(self, action: Callable[[Consensus], None]) -> None:
        """Let the process do something from outside, an operator's wish."""
        self._notify(action)

    def _notify(self, action: Callable[[Consensus], None]) -> None:
        process = self.process
        if process is None or process.raft is None:
            return
        raft = process.raft
        if process.loop.paused_until > self._world.now:
            process.loop.call_soon(action, raft)
        else:
            process.loop.enter(lambda: action(raft))
