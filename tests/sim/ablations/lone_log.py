"""A single-node RaftLog in virtual time, for testing how it drives the core and the disk."""

from asyncio import Future
from random import Random

from tests.sim.database import Image, SimDatabase
from tests.sim.disk import SimDisk, SimDiskThread
from tests.sim.loop import SimLoop
from tests.sim.manual_core import TIMES, MemorySnapshots
from tests.sim.world import World
from tq.broker.replication.cluster.raft_log import NodeIdentity, RaftLog
from tq.broker.replication.journal.rocks import FAMILIES, Journal
from tq.broker.replication.raft.membership import Configuration
from tq.broker.replication.raft.messages import Message


class SingleNodeLog:
    """delivered: entries reported as committed. fatal: errors that stopped the process."""

    def __init__(self) -> None:
        self.world = World(1)
        self.loop = SimLoop(self.world, self._failed)
        self.disk = SimDisk(Random(1))
        database = SimDatabase("A", Image(tuple(family.name for family in FAMILIES)), self.disk)
        journal = Journal(database)
        journal._load(may_be_new=True)
        self.delivered: list[bytes] = []
        self.fatal: list[BaseException] = []
        self.leads_at_start: bool | None = None
        self.log = RaftLog(
            NodeIdentity("A", Configuration.of({"A": "A:1"}, {})),
            journal,
            SimDiskThread(self.world, self.loop, self.disk, self._failed),
            self,
            MemorySnapshots(),
            self._failed,
            clock=lambda: self.world.now,
            rng=Random(1).random,
            times=TIMES,
            address_of=str,
            on_role=lambda role, leader, term: None,
            on_lead=lambda leads: None,
            on_installed=lambda link: None,
        )
        self._starting = self.loop.create_task(self._start())
        self.world.run_until(1.0)

    async def _start(self) -> None:
        await self.log.start(0, self._committed)
        self.leads_at_start = self.log.is_leader

    def send(self, peer: str, message: Message) -> None:
        raise AssertionError("a single node has no peers")

    def propose(self, data: bytes) -> Future[int]:
        futures: list[Future[int]] = []
        self.loop.enter(lambda: futures.append(self.log.propose(data)))
        self.world.run_until(self.world.now + 1.0)
        return futures[0]

    def _committed(self, index: int, data: bytes) -> None:
        if data == b"poison":
            raise ZeroDivisionError
        self.delivered.append(data)

    def _failed(self, error: BaseException) -> None:
        self.fatal.append(error)
